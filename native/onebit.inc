// Kernels of the onebit and sign codecs. Encoding makes two passes over each group, the second from cache.

namespace {

inline size_t bit_bytes(size_t group) { return (group + 31) / 32 * 4; }

inline float mean_of(const LaneSums& sums, size_t count) {
    return float(sums.total() / double(count ? count : 1)) + 0.0f;
}

inline bool is_finite(float x) { return (bits_of(x) & 0x7f800000u) != 0x7f800000u; }

// Encoder input for pushes: c = grad + residual, stored back into the residual, or just grad if there is none.
struct PushInput {
    const float* grad;
    float* residual;

    template <typename Load, typename Store>
    Vec corrected(size_t i, Load load, Store store) const {
        Vec c = load(grad + i);
        if (residual) {
            c = c + load(residual + i);
            store(c, residual + i);
        }
        return c;
    }
    PushInput after(size_t start) const { return {grad + start, residual ? residual + start : nullptr}; }
    PushInput done() const { return {residual ? residual : grad, nullptr}; }  // rereads the stored c
};

inline void put_bits(uint32_t bits, uint8_t* field, size_t i) {
    *reinterpret_cast<FrameU16*>(field + i / 8) = uint16_t(bits);
}
inline Mask bits_at(const uint8_t* field, size_t i) {
    return Mask::of(*reinterpret_cast<const FrameU16*>(field + i / 8));
}

// Zeroes the padding after the 16-bit words that hold n bits.
inline void clear_padding(uint8_t* field, size_t n, size_t bytes) {
    const size_t done = (n + LANES - 1) / LANES * 2;
    if (done < bytes) __builtin_memset(field + done, 0, bytes - done);
}

constexpr size_t PREFETCH_GROUP_MAX = 8192;  // elements; prefetching a larger group would evict the current one

// Subtracts each element's decoded level from the residual, while prefetching the next group.
inline void subtract_levels(size_t n, const float* grad, float* residual, float threshold, float low, float high) {
    const Vec t = Vec::all(threshold), v0 = Vec::all(low), v1 = Vec::all(high);
    each_vector(n, [=](size_t i, size_t, auto load, auto store) __attribute__((always_inline)) {
        if (n <= PREFETCH_GROUP_MAX) {
            __builtin_prefetch(grad + n + i);
            __builtin_prefetch(residual + n + i);
        }
        const Vec c = load(residual + i);
        store(c - blend(at_least(c, t), v1, v0), residual + i);
    });
}

// A group's threshold and its two reconstruction values.
struct Levels {
    float threshold, low, high;
};

// Encodes one group into `record`. The levels are finite if and only if all elements are.
template <typename Input>
inline __attribute__((always_inline)) Levels encode_group(size_t n, Input source, bool mean_threshold, uint8_t* record,
                                                          size_t bytes) {
    float threshold = 0.0f;
    if (mean_threshold) {
        LaneSums all;
        each_vector(n, [&](size_t i, size_t, auto load, auto store) __attribute__((always_inline)) {
            all.add(source.corrected(i, load, store));
        });
        threshold = mean_of(all, n);
        source = source.done();
    }
    LaneSums high, low;
    size_t ones = 0;
    const Vec t = Vec::all(threshold);
    each_vector(n, [&](size_t i, size_t count, auto load, auto store) __attribute__((always_inline)) {
        const Vec c = source.corrected(i, load, store);
        const Mask mask = at_least(c, t);
        const uint32_t bits = mask.bits() & first_bits(count);
        add_split(c, t, mask, high, low);
        ones += size_t(__builtin_popcount(bits));
        put_bits(bits, record + 8, i);
    });
    clear_padding(record + 8, n, bytes);
    const Levels levels{threshold, mean_of(low, n - ones), mean_of(high, ones)};
    reinterpret_cast<FrameFloat*>(record)[0] = levels.low;
    reinterpret_cast<FrameFloat*>(record)[1] = levels.high;
    return levels;
}

void onebit_encode(size_t n, const float* grad, float* residual, size_t group, bool mean_threshold, uint8_t* records) {
    const size_t bytes = bit_bytes(group);
    for (size_t start = 0; start < n; start += group, records += 8 + bytes) {
        const size_t size = n - start < group ? n - start : group;
        const PushInput source = PushInput{grad, residual}.after(start);
        const Levels levels = encode_group(size, source, mean_threshold, records, bytes);
        if (residual) subtract_levels(size, source.grad, source.residual, levels.threshold, levels.low, levels.high);
    }
}

constexpr size_t PREFETCH = 512;  // elements; 61 GB/s, against 41 with hardware prefetch alone

// Adds `high` to `out` where the bit in `field` is set, and `low` elsewhere.
inline void add_levels(size_t n, const uint8_t* field, float low, float high, float* out) {
    const Vec v0 = Vec::all(low), v1 = Vec::all(high);
    each_vector(n, [=](size_t i, size_t, auto load, auto store) __attribute__((always_inline)) {
        __builtin_prefetch(out + i + PREFETCH);
        store(load(out + i) + blend(bits_at(field, i), v1, v0), out + i);
    });
}

void onebit_decode_add(size_t n, const uint8_t* records, size_t group, float* out, float weight) {
    const size_t bytes = bit_bytes(group);
    for (size_t start = 0; start < n; start += group, records += 8 + bytes) {
        const FrameFloat* level = reinterpret_cast<const FrameFloat*>(records);
        const size_t size = n - start < group ? n - start : group;
        add_levels(size, records + 8, weight * level[0], weight * level[1], out + start);
    }
}

// Encoder input for pulls: w - view.
struct PullInput {
    const float *w, *view;

    template <typename Load, typename Store>
    Vec corrected(size_t i, Load load, Store) const {
        __builtin_prefetch(w + i + PREFETCH);  // `add_levels` prefetches the view
        return load(w + i) - load(view + i);
    }
    PullInput done() const { return *this; }
};

bool onebit_move(size_t n, const float* w, float* view, size_t group, bool mean_threshold, uint8_t* records) {
    const size_t bytes = bit_bytes(group);
    for (size_t start = 0; start < n; start += group, records += 8 + bytes) {
        const size_t size = n - start < group ? n - start : group;
        const Levels levels = encode_group(size, PullInput{w + start, view + start}, mean_threshold, records, bytes);
        if (!is_finite(levels.low) || !is_finite(levels.high)) return false;
        add_levels(size, records + 8, levels.low, levels.high, view + start);
    }
    return true;
}

// Accumulates W vectors over all frames in registers, so that `out` is written only once.
template <size_t W, typename Store>
inline __attribute__((always_inline)) void store_means(size_t count, const ps::OneBitTerm* terms, Vec total, size_t i,
                                                     float* out, Store store) {
    Vec sum[W];
    for (size_t w = 0; w < W; ++w) sum[w] = Vec::all(0.0f);
    for (const ps::OneBitTerm* term = terms; term < terms + count; ++term) {
        const Vec low = Vec::all(term->low), high = Vec::all(term->high);
        for (size_t w = 0; w < W; ++w)
            sum[w] = sum[w] + blend(bits_at(term->records + 8, i + w * LANES), high, low);
    }
    for (size_t w = 0; w < W; ++w) {
        __builtin_prefetch(out + i + w * LANES + PREFETCH, 1);
        store(sum[w] / total, out + i + w * LANES);
    }
}

void onebit_mean(size_t n, size_t count, ps::OneBitTerm* terms, float total, size_t group, float* out) {
    const size_t bytes = bit_bytes(group);
    const Vec divisor = Vec::all(total);
    for (size_t start = 0; start < n; start += group, out += group) {
        for (size_t k = 0; k < count; ++k) {
            const FrameFloat* level = reinterpret_cast<const FrameFloat*>(terms[k].records);
            terms[k].low = terms[k].weight * level[0];
            terms[k].high = terms[k].weight * level[1];
        }
        const size_t size = n - start < group ? n - start : group, wide = size - size % (4 * LANES);
        for (size_t i = 0; i < wide; i += 4 * LANES)
            store_means<4>(count, terms, divisor, i, out, [](Vec x, float* p) { x.store(p); });
        each_vector(size - wide, [=](size_t i, size_t, auto, auto store) __attribute__((always_inline)) {
            store_means<1>(count, terms, divisor, wide + i, out, store);
        });
        for (size_t k = 0; k < count; ++k) terms[k].records += 8 + bytes;
    }
}

bool onebit_finite(size_t bytes, const uint8_t* records, size_t group) {
    const size_t step = 8 + bit_bytes(group);
    bool finite = true;
    for (size_t at = 0; at < bytes; at += step) {
        const FrameFloat* level = reinterpret_cast<const FrameFloat*>(records + at);
        finite &= is_finite(level[0]) & is_finite(level[1]);
    }
    return finite;
}

void sign_encode(size_t n, const float* grad, float* residual, size_t group, uint8_t* records) {
    const size_t bytes = bit_bytes(group);
    const Vec zero = Vec::all(0.0f);
    for (size_t start = 0; start < n; start += group, records += 4 + bytes) {
        const size_t size = n - start < group ? n - start : group;
        const PushInput source = PushInput{grad, residual}.after(start);
        LaneSums sums;
        each_vector(size, [&](size_t i, size_t count, auto load, auto store) __attribute__((always_inline)) {
            const Vec c = source.corrected(i, load, store);
            sums.add(magnitude(c));
            put_bits(at_least(c, zero).bits() & first_bits(count), records + 4, i);
        });
        clear_padding(records + 4, size, bytes);
        const float scale = mean_of(sums, size);
        *reinterpret_cast<FrameFloat*>(records) = scale;
        if (residual) subtract_levels(size, grad + start, residual + start, 0.0f, -scale, scale);
    }
}

void sign_decode_add(size_t n, const uint8_t* records, size_t group, float* out, float weight) {
    const size_t bytes = bit_bytes(group);
    for (size_t start = 0; start < n; start += group, records += 4 + bytes) {
        const float scale = weight * *reinterpret_cast<const FrameFloat*>(records);
        add_levels(n - start < group ? n - start : group, records + 4, -scale, scale, out + start);
    }
}

}  // namespace
