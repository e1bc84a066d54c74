// The rotated 1-bit format. ps/kernels/hadamard.py defines the layout, the constants and the order of operations.

namespace {
namespace hadamard {

#define INLINE inline __attribute__((always_inline))
#define UNROLLED(k, n) _Pragma("GCC unroll 8") for (size_t k = 0; k < (n); ++k)

constexpr size_t BLOCK = 64;
constexpr float GAIN = 1.5625f, FEEDBACK = 0.0625f, HEADROOM = 0x1p-12f;
constexpr uint32_t EXPONENT_MIN = 27, DITHER_PERIOD = 8;
constexpr float SCALE_MIN[] = {0x1p-100f, 0x1p-30f}, SCALE_MAX[] = {0x1p120f, 0x1p56f};

// The transform of eight signs, by their byte. It replaces the decoder's first three butterfly stages.
constexpr struct SignTable {
    alignas(32) float row[256][8] = {};
    constexpr SignTable() {
        for (int byte = 0; byte < 256; ++byte)
            for (int i = 0; i < 8; ++i)
                for (int j = 0; j < 8; ++j) row[byte][i] += ((byte >> j) + __builtin_popcount(i & j)) & 1 ? -1 : 1;
    }
} SIGN_TABLE;

// A block is held in registers of WIDTH floats. `transform_lanes` runs the butterflies within one register. Use
// `multiply_add` only where the product is exact: it then gives the same bits whether or not it is fused.
#if defined(__AVX512F__)
constexpr size_t WIDTH = 16;
typedef float Reg __attribute__((vector_size(64)));
constexpr Reg HALF_SIGNS = {1, 1, 1, 1, 1, 1, 1, 1, -1, -1, -1, -1, -1, -1, -1, -1};

INLINE Reg multiply_add(Reg a, Reg b, Reg c) { return _mm512_fmadd_ps(a, b, c); }
INLINE Reg transform_lanes(Reg x) {
    x = multiply_add(x, Reg{1, -1, 1, -1, 1, -1, 1, -1, 1, -1, 1, -1, 1, -1, 1, -1}, _mm512_permute_ps(x, 0xb1));
    x = multiply_add(x, Reg{1, 1, -1, -1, 1, 1, -1, -1, 1, 1, -1, -1, 1, 1, -1, -1}, _mm512_permute_ps(x, 0x4e));
    x = multiply_add(x, Reg{1, 1, 1, 1, -1, -1, -1, -1, 1, 1, 1, 1, -1, -1, -1, -1}, _mm512_shuffle_f32x4(x, x, 0xb1));
    return multiply_add(x, HALF_SIGNS, _mm512_shuffle_f32x4(x, x, 0x4e));
}
INLINE Reg absolute(Reg x) { return _mm512_abs_ps(x); }
INLINE uint16_t sign_bits(const Reg* x) { return _mm512_movepi32_mask(__m512i(*x)); }
INLINE Reg table_signs(const uint8_t* bits, size_t k) {
    const float *low = SIGN_TABLE.row[bits[2 * k]], *high = SIGN_TABLE.row[bits[2 * k + 1]];
    return multiply_add(_mm512_broadcast_f32x8(_mm256_load_ps(high)), HALF_SIGNS,
                        _mm512_broadcast_f32x8(_mm256_load_ps(low)));
}
INLINE float sum_lanes(Reg x) {
    const __m256 eight = _mm512_castps512_ps256(x) + _mm512_extractf32x8_ps(x, 1);
    const __m128 four = _mm256_castps256_ps128(eight) + _mm256_extractf128_ps(eight, 1);
    const __m128 two = four + _mm_movehl_ps(four, four);
    return two[0] + two[1];
}
INLINE Reg load_first(const float* p, size_t count) { return _mm512_maskz_loadu_ps(__mmask16(first_bits(count)), p); }
INLINE void store_first(Reg x, float* p, size_t count) { _mm512_mask_storeu_ps(p, __mmask16(first_bits(count)), x); }
#elif defined(__AVX2__)
constexpr size_t WIDTH = 8;
typedef float Reg __attribute__((vector_size(32)));

INLINE Reg transform_lanes(Reg x) {
    x = _mm256_fmadd_ps(x, Reg{1, -1, 1, -1, 1, -1, 1, -1}, Reg(_mm256_shuffle_epi32(__m256i(x), 0xb1)));
    x = _mm256_fmadd_ps(x, Reg{1, 1, -1, -1, 1, 1, -1, -1}, Reg(_mm256_shuffle_epi32(__m256i(x), 0x4e)));
    return _mm256_fmadd_ps(x, Reg{1, 1, 1, 1, -1, -1, -1, -1}, _mm256_permute2f128_ps(x, x, 1));
}
INLINE Reg multiply_add(Reg a, Reg b, Reg c) { return _mm256_fmadd_ps(a, b, c); }
INLINE Reg absolute(Reg x) { return _mm256_andnot_ps(_mm256_set1_ps(-0.0f), x); }
INLINE uint8_t sign_bits(const Reg* x) { return uint8_t(_mm256_movemask_ps(*x)); }
INLINE Reg table_signs(const uint8_t* bits, size_t k) { return _mm256_load_ps(SIGN_TABLE.row[bits[k]]); }
INLINE float sum_lanes(Reg x) {
    const __m128 four = _mm256_castps256_ps128(x) + _mm256_extractf128_ps(x, 1), two = four + _mm_movehl_ps(four, four);
    return two[0] + two[1];
}
INLINE __m256i first_lanes(size_t count) {
    return _mm256_cmpgt_epi32(_mm256_set1_epi32(int(count)), _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7));
}
INLINE Reg load_first(const float* p, size_t count) { return _mm256_maskload_ps(p, first_lanes(count)); }
INLINE void store_first(Reg x, float* p, size_t count) { _mm256_maskstore_ps(p, first_lanes(count), x); }
#else
constexpr size_t WIDTH = 4;
typedef Four Reg;

INLINE Reg transform_lanes(Reg x) {
    x = x * Reg{1, -1, 1, -1} + Reg{x[1], x[0], x[3], x[2]};
    return x * Reg{1, 1, -1, -1} + Reg{x[2], x[3], x[0], x[1]};
}
INLINE Reg multiply_add(Reg a, Reg b, Reg c) { return a * b + c; }
INLINE Reg absolute(Reg x) { return Reg(FourI(x) & 0x7fffffff); }
INLINE uint8_t sign_bits(const Reg* x) {
    const FourI bits = (FourI(x[0]) >> 31 & FourI{1, 2, 4, 8}) | (FourI(x[1]) >> 31 & FourI{16, 32, 64, 128});
    return uint8_t(bits[0] | bits[1] | bits[2] | bits[3]);
}
INLINE Reg table_signs(const uint8_t* bits, size_t k) {
    const float* row = SIGN_TABLE.row[bits[k / 2]] + k % 2 * WIDTH;
    return Reg{row[0], row[1], row[2], row[3]};
}
INLINE float sum_lanes(Reg x) { return (x[0] + x[2]) + (x[1] + x[3]); }
__attribute__((noinline)) Reg load_first(const float* p, size_t count) {
    return Reg{p[0], count > 1 ? p[1] : 0.0f, count > 2 ? p[2] : 0.0f, 0.0f};
}
__attribute__((noinline)) void store_first(Reg x, float* p, size_t count) {
    UNROLLED(i, WIDTH - 1) if (i < count) p[i] = x[i];
}
#endif

constexpr size_t SIGN_LANES = WIDTH < 8 ? 8 : WIDTH;  // the span of `sign_bits`, and of the transform in `table_signs`
typedef decltype(sign_bits(nullptr)) FrameSigns __attribute__((aligned(1), may_alias));

// The butterflies between COUNT registers, from a distance of STRIDE registers upwards.
template <size_t COUNT, size_t STRIDE>
INLINE void transform_registers(Reg* x) {
    if constexpr (STRIDE < COUNT) {
        UNROLLED(k, COUNT / 2) {
            const size_t i = k / STRIDE * 2 * STRIDE + k % STRIDE;
            const Reg a = x[i], b = x[i + STRIDE];
            x[i] = a + b;
            x[i + STRIDE] = a - b;
        }
        transform_registers<COUNT, 2 * STRIDE>(x);
    }
}

template <size_t COUNT>
INLINE float sum_by_halves(Reg* x) {
    if constexpr (COUNT == 1) {
        return sum_lanes(x[0]);
    } else {
        UNROLLED(k, COUNT / 2) x[k] += x[k + COUNT / 2];
        return sum_by_halves<COUNT / 2>(x);
    }
}

INLINE Reg load_register(const float* p) {
    Reg x;
    __builtin_memcpy(&x, p, sizeof x);
    return x;
}

// One block of a row of `columns` elements. In the row's TAIL, elements past the end read as zero.
template <size_t LENGTH, bool TAIL>
struct Block {
    static constexpr size_t COUNT = LENGTH / WIDTH;
    size_t first, columns;

    INLINE Reg load(const float* row, size_t k) const {
        const size_t at = first + k * WIDTH;
        if (!TAIL || at + WIDTH <= columns) return load_register(row + at);
        return at < columns ? load_first(row + at, columns - at) : Reg{};
    }
    INLINE void store(Reg x, float* row, size_t k) const {
        const size_t at = first + k * WIDTH;
        if (!TAIL || at + WIDTH <= columns) __builtin_memcpy(row + at, &x, sizeof x);
        else if (at < columns) store_first(x, row + at, columns - at);
    }
    INLINE void prefetch(const float* row) const { UNROLLED(k, LENGTH / 16) __builtin_prefetch(row + first + 16 * k); }
};

#define BODY(...) [&](__VA_ARGS__) __attribute__((always_inline))

template <typename Body>
INLINE void each_block(size_t columns, Body body) {
    size_t first = 0;
    for (; first + BLOCK <= columns; first += BLOCK) body(Block<BLOCK, false>{first, columns});
    if (columns - first > 32) body(Block<64, true>{first, columns});
    else if (columns - first > 16) body(Block<32, true>{first, columns});
    else if (columns > first) body(Block<16, true>{first, columns});
}

// The position of the next block in a body.
template <typename Byte>
struct Cursor {
    Byte *scale, *bits;
    Cursor(const ps::HadamardLayout& layout, Byte* body)
        : scale(body + layout.scales_at), bits(body + layout.bits_at) {}
};

INLINE uint32_t column_hash(size_t column, uint32_t seed) {
    uint32_t hash = uint32_t(column) * 0x9e3779b9u + seed;
    hash = (hash ^ hash >> 16) * 0x85ebca6bu;
    return (hash ^ hash >> 13) * 0xc2b2ae35u;
}

void column_factors(const ps::HadamardLayout& layout, const uint8_t* body, uint32_t seed, float* factor) {
    const auto sign = [seed](size_t column) { return column_hash(column, seed) & 0x80000000u; };
    const size_t width = layout.width;
    if (layout.scaled) {
        EACH(i, width) factor[i] = float_of((body[i] ? (body[i] + 127u) << 22 : 0u) | sign(i));
    } else {
        EACH(i, width) factor[i] = float_of(bits_of(1.0f) | sign(i));
    }
}

// Encodes the row that `input(block, k)` yields register by register.
template <typename Input>
INLINE void encode_row(size_t columns, bool scaled, float gain, const float* inverse, Cursor<uint8_t>& to,
                       Input input) {
    const float smallest = SCALE_MIN[scaled], largest = SCALE_MAX[scaled];
    each_block(columns, BODY(auto block) {
        constexpr size_t COUNT = decltype(block)::COUNT, LENGTH = COUNT * WIDTH;
        Reg y[COUNT];
        UNROLLED(k, COUNT) y[k] = transform_lanes(input(block, k) * block.load(inverse, k));
        transform_registers<COUNT, 1>(y);
        // volatile: GCC would otherwise merge the signs with shifts, which is slower than separate stores.
        volatile FrameSigns* signs = reinterpret_cast<FrameSigns*>(to.bits);
        UNROLLED(k, LENGTH / SIGN_LANES) signs[k] = sign_bits(y + k * SIGN_LANES / WIDTH);
        UNROLLED(k, COUNT) y[k] = absolute(y[k]);
        const float sum = sum_by_halves<COUNT>(y);
        uint32_t scale = bits_of(sum * (gain / HEADROOM / float(LENGTH * LENGTH)));
        if (scale > bits_of(largest)) [[unlikely]] scale = is_finite(sum) ? bits_of(largest) : 0x7f800000u;
        *reinterpret_cast<FrameU16*>(to.scale) = scale < bits_of(smallest) ? 0 : uint16_t((scale + 0x8000u) >> 16);
        to.scale += 2;
        to.bits += LENGTH / 8;
    });
}

// Passes each register of a block to `output(block, k, x, factor)`; it decodes to x * factor. A transformed sign has 6
// significant bits, a scale 8 and a factor 2, so that product is exact.
template <typename Shape, typename Output>
INLINE void decode_block(Shape block, const float* factor, const uint8_t* scale_bits, const uint8_t* bits,
                         Output output) {
    const float scale = float_of(uint32_t(*reinterpret_cast<const FrameU16*>(scale_bits)) << 16);
    Reg x[Shape::COUNT];
    UNROLLED(k, Shape::COUNT) x[k] = table_signs(bits, k);
    transform_registers<Shape::COUNT, SIGN_LANES / WIDTH>(x);
    UNROLLED(k, Shape::COUNT) output(block, k, x[k] * scale, block.load(factor, k));
}

template <typename Output>
INLINE void decode_row(size_t columns, const float* factor, Cursor<const uint8_t>& from, Output output) {
    each_block(columns, BODY(auto block) {
        decode_block(block, factor, from.scale, from.bits, output);
        from.scale += 2;
        from.bits += block.COUNT * WIDTH / 8;
    });
}

template <typename Body>
INLINE void each_row(const ps::HadamardLayout& layout, Body body) {
    const size_t n = layout.n, width = layout.width;
    for (size_t start = 0; start < n; start += width) body(start, n - start < width ? n - start : width);
}

// Adds the squares of ROWS rows to each column's sum, in row order.
template <size_t ROWS>
INLINE void add_squares(size_t width, const float* grad, const float* residual, float* energy) {
    each_block(width, BODY(auto block) {
        Reg sum[block.COUNT];
        UNROLLED(k, block.COUNT) sum[k] = block.load(energy, k);
        for (size_t at = 0; at < ROWS * width; at += width) {
            block.prefetch(grad + at + ROWS * width);
            if (residual) block.prefetch(residual + at + ROWS * width);
            UNROLLED(k, block.COUNT) {
                Reg c = block.load(grad + at, k);
                if (residual) c += FEEDBACK * block.load(residual + at, k);
                sum[k] += c * c;
            }
        }
        UNROLLED(k, block.COUNT) block.store(sum[k], energy, k);
    });
}

void column_exponents(const ps::HadamardLayout& layout, const float* grad, const float* residual, uint32_t seed,
                      float* energy, uint8_t* body) {
    const size_t width = layout.width;
    EACH(i, width) energy[i] = 0.0f;
    size_t at = 0;
    if (residual)
        for (; at + 4 * width <= layout.n; at += 4 * width) add_squares<4>(width, grad + at, residual + at, energy);
    for (; at < layout.n; at += width) add_squares<1>(width, grad + at, residual ? residual + at : nullptr, energy);
    const uint32_t dither = seed % DITHER_PERIOD ? 0 : 3;
    EACH(i, width) {
        const uint32_t exponent = bits_of(energy[i]) >> 23 & 0xffu;
        body[i] = uint8_t(exponent < EXPONENT_MIN ? 0 : exponent - (column_hash(i, seed) >> 29 & dither));
    }
}

void invert(size_t width, const float* factor, float* inverse) {
    EACH(i, width) inverse[i] = factor[i] == 0.0f ? factor[i] : HEADROOM / factor[i];
}

void encode(const ps::HadamardLayout& layout, const float* grad, float* residual, uint32_t seed, uint8_t* body,
            float* scratch) {
    float *factor = scratch, *inverse = scratch + layout.width;
    if (layout.scaled) column_exponents(layout, grad, residual, seed, scratch, body);
    column_factors(layout, body, seed, factor);
    invert(layout.width, factor, inverse);
    Cursor<uint8_t> to(layout, body);
    Cursor<const uint8_t> from(layout, body);
    each_row(layout, BODY(size_t start, size_t columns) {
        const float* g = grad + start;
        const auto gradient = BODY(auto block, size_t k) { return block.load(g, k); };
        if (!residual) return encode_row(columns, layout.scaled, GAIN, inverse, to, gradient);
        float* e = residual + start;
        encode_row(columns, layout.scaled, 1.0f, inverse, to, BODY(auto block, size_t k) {
            if (k == 0) block.prefetch(g + PREFETCH), block.prefetch(e + PREFETCH);
            return block.load(g, k) + FEEDBACK * block.load(e, k);
        });
        decode_row(columns, factor, from, BODY(auto block, size_t k, Reg x, Reg f) {
            block.store(multiply_add(-x, f, block.load(g, k) + block.load(e, k)), e, k);
        });
    });
}

void move(const ps::HadamardLayout& layout, const float* w, float* view, uint32_t seed, uint8_t* body, float* scratch) {
    float *factor = scratch, *inverse = scratch + layout.width;
    column_factors(layout, body, seed, factor);
    invert(layout.width, factor, inverse);
    Cursor<uint8_t> to(layout, body);
    Cursor<const uint8_t> from(layout, body);
    each_row(layout, BODY(size_t start, size_t columns) {
        float* v = view + start;
        encode_row(columns, false, GAIN, inverse, to, BODY(auto block, size_t k) {
            if (k == 0) block.prefetch(w + start + PREFETCH), block.prefetch(v + PREFETCH);
            return block.load(w + start, k) - block.load(v, k);
        });
        decode_row(columns, factor, from, BODY(auto block, size_t k, Reg x, Reg f) {
            block.store(multiply_add(x, f, block.load(v, k)), v, k);
        });
    });
}

void decode_add(const ps::HadamardTerm& term, float* out, float* scratch) {
    column_factors(term.layout, term.body, term.seed, scratch);
    const float weight = term.weight;
    Cursor<const uint8_t> from(term.layout, term.body);
    each_row(term.layout, BODY(size_t start, size_t columns) {
        float* row = out + start;
        decode_row(columns, scratch, from, BODY(auto block, size_t k, Reg x, Reg f) {
            if (k == 0) block.prefetch(row + PREFETCH);
            block.store(block.load(row, k) + weight * (x * f), row, k);
        });
    });
}

// Accumulates each block over all frames in registers, so that `out` is written only once.
void mean(size_t count, const ps::HadamardTerm* terms, float total, float* out, float* scratch) {
    const size_t width = terms[0].layout.width;
    EACH(i, count) column_factors(terms[i].layout, terms[i].body, terms[i].seed, scratch + i * width);
    size_t scale_at = 0, bits_at = 0;
    each_row(terms[0].layout, BODY(size_t start, size_t columns) {
        each_block(columns, BODY(auto block) {
            Reg sum[block.COUNT] = {};
            for (size_t i = 0; i < count; ++i) {
                const Cursor<const uint8_t> from(terms[i].layout, terms[i].body);
                decode_block(block, scratch + i * width, from.scale + scale_at, from.bits + bits_at,
                             BODY(auto, size_t k, Reg x, Reg f) { sum[k] += terms[i].weight * (x * f); });
            }
            block.prefetch(out + start + PREFETCH);
            UNROLLED(k, block.COUNT) block.store(sum[k] / total, out + start, k);
            scale_at += 2;
            bits_at += block.COUNT * WIDTH / 8;
        });
    });
}

bool valid(const ps::HadamardLayout& layout, const uint8_t* body) {
    const FrameU16* scale = reinterpret_cast<const FrameU16*>(body + layout.scales_at);
    uint16_t largest = 0;
    EACH(i, (layout.bits_at - layout.scales_at) / 2) largest = scale[i] > largest ? scale[i] : largest;
    return largest <= bits_of(SCALE_MAX[layout.scaled]) >> 16;
}

#undef BODY
#undef UNROLLED
#undef INLINE

}  // namespace hadamard
}  // namespace
