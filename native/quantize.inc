// Kernels of the int8 and qsgd codecs. The plain loops are element-wise or compute a maximum, so the compiler can
// vectorize them at any width without changing the result.

namespace {

constexpr uint32_t MAGNITUDE = 0x7fffffffu;
constexpr size_t CHUNK = 512;  // elements per stack buffer; a multiple of 8, so that codes fill whole bytes

inline float scalar_min(float a, float b) { return a < b ? a : b; }
inline float clipped(float x, float limit) {
    x = x > limit ? limit : x;
    return x < -limit ? -limit : x;
}
inline size_t block_count(size_t n, size_t block) { return n / block + (n % block != 0); }

// Returns max|c| for c = grad + residual, and stores c in the residual. Magnitudes are compared as integers.
inline float corrected_absmax(size_t n, const float* grad, float* residual) {
    int32_t top = 0;
    if (residual) {
        EACH(i, n) {
            const float c = grad[i] + residual[i];
            residual[i] = c;
            const int32_t bits = int32_t(bits_of(c) & MAGNITUDE);
            top = bits > top ? bits : top;
        }
    } else {
        EACH(i, n) {
            const int32_t bits = int32_t(bits_of(grad[i]) & MAGNITUDE);
            top = bits > top ? bits : top;
        }
    }
    return float_of(uint32_t(top));
}

// For |x| < 2^22, x + ROUND - ROUND is rint(x) and never -0, and the low byte of x + ROUND is that integer's.
constexpr float ROUND = 12582912.0f;

void int8_encode(size_t n, const float* grad, float* residual, size_t block, float unit_max, uint8_t* body) {
    uint8_t* code = body + 4 * block_count(n, block);
    for (size_t start = 0, b = 0; start < n; start += block, ++b) {
        const size_t size = n - start < block ? n - start : block;
        float* error = residual ? residual + start : nullptr;
        const float unit = scalar_min(corrected_absmax(size, grad + start, error) / 127.0f, unit_max);
        const float divisor = unit > 0.0f ? unit : 1.0f;
        reinterpret_cast<FrameFloat*>(body)[b] = unit;
        uint8_t* to = code + start;
        if (error) {
            EACH(i, size) {
                const float rounded = clipped(error[i] / divisor, 127.0f) + ROUND;
                to[i] = uint8_t(bits_of(rounded));
                error[i] = error[i] - (rounded - ROUND) * unit;
            }
        } else {
            const float* c = grad + start;
            EACH(i, size) to[i] = uint8_t(bits_of(clipped(c[i] / divisor, 127.0f) + ROUND));
        }
    }
}

void int8_decode_add(size_t n, const uint8_t* body, size_t block, float* out, float weight) {
    const uint8_t* code = body + 4 * block_count(n, block);
    for (size_t start = 0, b = 0; start < n; start += block, ++b) {
        const size_t size = n - start < block ? n - start : block;
        const float unit = reinterpret_cast<const FrameFloat*>(body)[b];
        const int8_t* from = reinterpret_cast<const int8_t*>(code + start);
        float* to = out + start;
        EACH(i, size) to[i] = to[i] + float(from[i]) * unit * weight;
    }
}

// Converts between eight one-byte codes and their packed form in the low 8 * bits bits of a word.
struct Packing {
    int bits;
    uint64_t mask1, mask2, mask4;  // select the low 1, 2 and 4 codes of each 16-, 32- and 64-bit field

    explicit Packing(int bits)
        : bits(bits),
          mask1(0x0001000100010001u * low(bits)),
          mask2(0x0000000100000001u * low(2 * bits)),
          mask4(low(4 * bits)) {}

    static uint64_t low(int count) { return (uint64_t(1) << count) - 1; }

    uint64_t packed(uint64_t x) const {
        x = (x & 0x00ff00ff00ff00ffu) | (x & 0xff00ff00ff00ff00u) >> (8 - bits);
        x = (x & 0x0000ffff0000ffffu) | (x & 0xffff0000ffff0000u) >> (16 - 2 * bits);
        return (x & 0xffffffffu) | x >> 32 << 4 * bits;
    }
    uint64_t unpacked(uint64_t x) const {
        x = (x & mask4) | (x >> 4 * bits & mask4) << 32;
        x = (x & mask2) | (x >> 2 * bits & mask2) << 16;
        return (x & mask1) | (x >> bits & mask1) << 8;
    }
};

// Packs n codes. `code` must be zero-padded to a multiple of 8.
void pack(const uint8_t* code, size_t n, const Packing& packing, uint8_t* out) {
    const size_t bits = size_t(packing.bits), total = (n * bits + 7) / 8;
    size_t done = 0;
    for (; done + 8 <= total; done += bits, code += 8)  // later stores overwrite the excess bytes
        *reinterpret_cast<FrameU64*>(out + done) = packing.packed(*reinterpret_cast<const FrameU64*>(code));
    for (; done < total; done += bits, code += 8) {
        const uint64_t word = packing.packed(*reinterpret_cast<const FrameU64*>(code));
        __builtin_memcpy(out + done, &word, total - done < bits ? total - done : bits);
    }
}

void unpack(const uint8_t* packed, size_t n, const Packing& packing, uint8_t* code) {
    const size_t bits = size_t(packing.bits), total = (n * bits + 7) / 8;
    size_t done = 0;
    for (; done + 8 <= total; done += bits, code += 8)
        *reinterpret_cast<FrameU64*>(code) = packing.unpacked(*reinterpret_cast<const FrameU64*>(packed + done));
    for (; done < total; done += bits, code += 8) {
        uint64_t word = 0;
        __builtin_memcpy(&word, packed + done, total - done < bits ? total - done : bits);
        *reinterpret_cast<FrameU64*>(code) = packing.unpacked(word);
    }
}

inline float uniform(uint32_t x) {
    x ^= x >> 16;
    x *= 0x7feb352du;
    x ^= x >> 15;
    x *= 0x846ca68bu;
    x ^= x >> 16;
    return float(int32_t(x >> 8)) * 0x1p-24f;
}

inline float norm_of(size_t n, const float* c) {
    LaneSums sums;
    each_vector(n, [&](size_t i, size_t, auto load, auto) __attribute__((always_inline)) {
        sums.add_square(load(c + i));
    });
    const double norm = __builtin_sqrt(sums.total());
    return float(norm < double(__FLT_MAX__) ? norm : double(__FLT_MAX__));
}

void qsgd_encode(size_t n, const float* grad, float* residual, size_t bucket, const ps::QsgdParams& params,
                 uint8_t* body) {
    const Packing packing(params.bits);
    const float levels = float(params.levels);
    const int32_t level = params.levels;
    const uint32_t key = params.key;
    uint8_t* packed = body + 4 * block_count(n, bucket);
    for (size_t start = 0, b = 0; start < n; start += bucket, ++b) {
        const size_t size = n - start < bucket ? n - start : bucket;
        float* error = residual ? residual + start : nullptr;
        const float* c = error ? error : grad + start;
        const float top = corrected_absmax(size, grad + start, error);
        const float unit = scalar_min((params.l2 ? norm_of(size, c) : top) / levels, params.unit_max);
        const float divisor = unit > 0.0f ? unit : 1.0f;
        reinterpret_cast<FrameFloat*>(body)[b] = unit;
        for (size_t first = 0; first < size; first += CHUNK) {
            const size_t m = size - first < CHUNK ? size - first : CHUNK;
            const uint32_t index = uint32_t(start + first);
            const float* c_B = c + first;
            alignas(64) int32_t q_B[CHUNK];
            alignas(64) uint8_t code_B[CHUNK];
            EACH(i, m) {
                const float a = magnitude(c_B[i]) / divisor;
                const float floored = float(int32_t(a));
                const float round_up = uniform((index + uint32_t(i)) ^ key) < a - floored ? 1.0f : 0.0f;
                const int32_t q = int32_t(scalar_min(floored + round_up, levels));
                q_B[i] = int32_t(bits_of(c_B[i])) < 0 ? -q : q;
            }
            EACH(i, m) code_B[i] = uint8_t(q_B[i] + level);
            for (size_t i = m; i % 8; ++i) code_B[i] = 0;
            pack(code_B, m, packing, packed + (start + first) * size_t(params.bits) / 8);
            if (error) {
                EACH(i, m) error[first + i] = error[first + i] - float(q_B[i]) * unit;
            }
        }
    }
}

void qsgd_decode_add(size_t n, const uint8_t* body, size_t bucket, int32_t levels, int bits, float* out, float weight) {
    const Packing packing(bits);
    const uint8_t* packed = body + 4 * block_count(n, bucket);
    for (size_t start = 0, b = 0; start < n; start += bucket, ++b) {
        const size_t size = n - start < bucket ? n - start : bucket;
        const float unit = reinterpret_cast<const FrameFloat*>(body)[b];
        for (size_t first = 0; first < size; first += CHUNK) {
            const size_t m = size - first < CHUNK ? size - first : CHUNK;
            alignas(64) uint8_t code_B[CHUNK];
            unpack(packed + (start + first) * size_t(bits) / 8, m, packing, code_B);
            float* to = out + start + first;
            EACH(i, m) to[i] = to[i] + float(int32_t(code_B[i]) - levels) * unit * weight;
        }
    }
}

int qsgd_code_max(size_t n, const uint8_t* packed, int bits) {
    const Packing packing(bits);
    uint8_t top = 0;
    for (size_t first = 0; first < n; first += CHUNK) {
        const size_t m = n - first < CHUNK ? n - first : CHUNK;
        alignas(64) uint8_t code_B[CHUNK];
        unpack(packed + first * size_t(bits) / 8, m, packing, code_B);
        EACH(i, m) top = code_B[i] > top ? code_B[i] : top;
    }
    return top;
}

}  // namespace
