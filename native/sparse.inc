// Kernels of the sparsifying codecs: residual accumulation, thresholding and top-k selection.

namespace {

void triad(size_t n, const float* b, const float* c, float* out, float factor) {
    EACH(i, n) out[i] = b[i] + factor * c[i];
}

void accumulate(size_t n, const float* grad, float* residual) {
    EACH(i, n) residual[i] = grad[i] + residual[i];
}

void momentum_accumulate(size_t n, const float* grad, float* velocity, float* residual, float momentum) {
    EACH(i, n) {
        const float v = velocity[i] * momentum + grad[i];
        velocity[i] = v;
        residual[i] = residual[i] + v;
    }
}

void scaled_add(size_t n, const void* x, float* out, float weight) {
    const FrameFloat* from = static_cast<const FrameFloat*>(x);
    EACH(i, n) out[i] = out[i] + weight * from[i];
}

size_t threshold_count(size_t n, const float* grad, float* residual, float t) {
    size_t count = 0;
    for (size_t start = 0; start < n; start += BLOCK) {
        const size_t m = n - start < BLOCK ? n - start : BLOCK;
        uint32_t found = 0;
        EACH(i, m) {
            const float c = grad[start + i] + residual[start + i];
            residual[start + i] = c;
            found += magnitude(c) >= t;
        }
        count += found;
    }
    return count;
}

// Encodes up to `capacity` elements with |residual| >= t and subtracts +-t from them. Returns how many qualify.
size_t threshold_sparse(size_t n, float* residual, float t, size_t capacity, void* body) {
    FrameI32* to = static_cast<FrameI32*>(body);
    const Vec limit = Vec::all(t);
    size_t found = 0;
    each_vector(n, [&](size_t i, size_t count, auto load, auto) __attribute__((always_inline)) {
        uint32_t bits = at_least(magnitude(load(residual + i)), limit).bits() & first_bits(count);
        for (; bits; bits &= bits - 1, ++found) {
            if (found >= capacity) continue;
            const size_t at = i + size_t(__builtin_ctz(bits));
            const bool positive = residual[at] > 0.0f;
            to[found] = positive ? int32_t(at + 1) : -int32_t(at + 1);
            residual[at] = residual[at] - (positive ? t : -t);
        }
    });
    return found;
}

// Moves 16 bits to the even bit positions. `compact_bits` is the inverse.
inline uint32_t spread_bits(uint32_t x) {
    x = (x | x << 8) & 0x00ff00ffu;
    x = (x | x << 4) & 0x0f0f0f0fu;
    x = (x | x << 2) & 0x33333333u;
    return (x | x << 1) & 0x55555555u;
}
inline uint32_t compact_bits(uint32_t x) {
    x &= 0x55555555u;
    x = (x | x >> 1) & 0x33333333u;
    x = (x | x >> 2) & 0x0f0f0f0fu;
    x = (x | x >> 4) & 0x00ff00ffu;
    return (x | x >> 8) & 0xffffu;
}

void threshold_dense(size_t n, float* residual, float t, uint8_t* body) {
    const Vec limit = Vec::all(t), lower = Vec::all(-t), signed_zero = Vec::all(t * 0.0f);
    each_vector(n, [=](size_t i, size_t count, auto load, auto store) __attribute__((always_inline)) {
        const Vec c = load(residual + i);
        const uint32_t plus = at_least(c, limit).bits() & first_bits(count);
        const uint32_t minus = at_least(lower, c).bits() & first_bits(count);
        const uint32_t codes = spread_bits(plus) | spread_bits(minus) << 1;
        __builtin_memcpy(body + i / 4, &codes, count == LANES ? 4 : (count + 3) / 4);
        const Vec step = blend(Mask::of(minus & ~plus), lower, signed_zero);
        store(c - blend(Mask::of(plus & ~minus), limit, step), residual + i);
    });
}

void threshold_dense_add(size_t n, const uint8_t* body, float* out, float step) {
    const Vec up = Vec::all(step), down = Vec::all(-step), signed_zero = Vec::all(step * 0.0f);
    each_vector(n, [=](size_t i, size_t count, auto load, auto store) __attribute__((always_inline)) {
        uint32_t codes = 0;
        __builtin_memcpy(&codes, body + i / 4, count == LANES ? 4 : (count + 3) / 4);
        const uint32_t plus = compact_bits(codes), minus = compact_bits(codes >> 1);
        const Vec value = blend(Mask::of(minus & ~plus), down, signed_zero);
        store(load(out + i) + blend(Mask::of(plus & ~minus), up, value), out + i);
    });
}

// Returns whether any two-bit code has the invalid value 3.
bool has_invalid_code(size_t bytes, const uint8_t* body) {
    uint8_t invalid = 0;
    EACH(i, bytes) invalid |= body[i] & body[i] >> 1 & 0x55;
    return invalid;
}

double threshold_clip(size_t n, float* residual, float top) {
    const Vec limit = Vec::all(top), lower = Vec::all(-top), zero = Vec::all(0.0f);
    double mass = 0.0;
    for (size_t start = 0; start < n; start += ps::CLIP_TILE) {
        float* c = residual + start;
        LaneSums sums;
        each_vector(n - start < ps::CLIP_TILE ? n - start : ps::CLIP_TILE,
                     [&](size_t i, size_t count, auto load, auto store) __attribute__((always_inline)) {
                         const Vec x = load(c + i);
                         const Vec over = maximum(magnitude(x) - limit, zero);
                         sums.add(count == LANES ? over : blend(Mask::of(first_bits(count)), over, zero));
                         store(minimum(maximum(x, lower), limit), c + i);
                     });
        mass += sums.total();
    }
    return mass;
}

// The bit pattern of the k-th largest magnitude, and the number of larger elements.
struct Cutoff {
    uint32_t bits;
    size_t above;
};

// Returns the histogram bin of the k-th largest element, and adds the counts of higher bins to `above`.
inline uint32_t find_bin(const uint32_t* count, size_t bins, size_t k, size_t& above) {
    size_t bin = bins;
    while (bin > 0 && above + count[bin - 1] < k) above += count[--bin];
    return uint32_t(bin ? bin - 1 : 0);
}

// Radix select with histograms over 11, 10 and 10 bits. `each(low, high, body)` must call body(bits) for each magnitude
// in [low, high).
template <typename Each>
Cutoff find_cutoff(size_t k, const Each& each) {
    uint32_t count[2048] = {};
    size_t above = 0;
    each(0, MAGNITUDE + 1, [&](uint32_t bits) __attribute__((always_inline)) { ++count[bits >> 20]; });
    uint32_t base = find_bin(count, 2048, k, above) << 20;
    for (int shift = 10; shift >= 0; shift -= 10) {
        __builtin_memset(count, 0, sizeof count);
        each(base, base + (1024u << shift),
             [&](uint32_t bits) __attribute__((always_inline)) { ++count[bits >> shift & 1023u]; });
        base |= find_bin(count, 1024, k, above) << shift;
    }
    return {base, above};
}

// Calls `body(bits, i)` in index order for each magnitude >= `low`, until it returns false.
template <typename Body>
inline __attribute__((always_inline)) void each_at_least(size_t n, const float* x, uint32_t low, Body body) {
    size_t i = 0;
    for (; i + LANES <= n; i += LANES)
        for (uint32_t found = bits_at_least(x + i, low); found; found &= found - 1) {
            const size_t at = i + size_t(__builtin_ctz(found));
            if (!body(bits_of(x[at]) & MAGNITUDE, at)) return;
        }
    for (; i < n; ++i)
        if (const uint32_t bits = bits_of(x[i]) & MAGNITUDE; bits >= low && !body(bits, i)) return;
}

// Collects the top-k indices in the order offered. It stays in bounds even if another thread modifies the input.
struct TopK {
    size_t k, equal;  // equal: remaining number of ties with the cutoff to accept
    uint32_t cutoff;
    uint32_t* index;
    size_t done = 0;

    TopK(size_t k, Cutoff found, uint32_t* index)
        : k(k), equal(k > found.above ? k - found.above : 0), cutoff(found.bits), index(index) {}

    bool take(uint32_t bits, uint32_t i) {
        if (bits < cutoff || (bits == cutoff && equal == 0)) return true;
        equal -= bits == cutoff;
        index[done++] = i;
        return done < k;
    }
    void finish() {
        while (done < k) index[done++] = 0;
    }
};

constexpr size_t SAMPLES = 4096;

// Estimates from a sample a bound that is probably just below the k-th largest magnitude.
uint32_t sample_lower_bound(size_t n, const float* x, size_t k) {
    uint32_t count[2048] = {};
    const size_t step = n / SAMPLES;
    for (size_t i = 0; i < SAMPLES; ++i) ++count[(bits_of(x[i * step]) & MAGNITUDE) >> 20];
    const size_t expected = size_t(double(k) / double(n) * SAMPLES);
    size_t above = 0;
    return find_bin(count, 2048, expected + expected / 4 + 16, above) << 20;
}

// Single-pass top-k using the sampled bound. Returns false if that yields too few candidates or too many.
bool largest_of_candidates(size_t n, const float* x, size_t k, uint32_t* index,
                           ps::Candidate* found, size_t capacity) {
    size_t count = 0;
    bool fits = true;
    each_at_least(n, x, sample_lower_bound(n, x, k), [&](uint32_t bits, size_t i) __attribute__((always_inline)) {
        fits = count < capacity;
        if (fits) found[count++] = {bits, uint32_t(i)};
        return fits;
    });
    if (!fits || count < k) return false;
    const Cutoff cutoff = find_cutoff(k, [&](uint32_t low, uint32_t high, auto body) __attribute__((always_inline)) {
        for (size_t j = 0; j < count; ++j)
            if (found[j].bits >= low && found[j].bits < high) body(found[j].bits);
    });
    TopK top_k(k, cutoff, index);
    for (size_t j = 0; j < count && top_k.take(found[j].bits, found[j].index); ++j) {
    }
    top_k.finish();
    return true;
}

void largest(size_t n, const float* x, size_t k, uint32_t* index, ps::Candidate* candidates, size_t capacity) {
    if (k == 0) return;
    if (capacity && n >= SAMPLES && largest_of_candidates(n, x, k, index, candidates, capacity)) return;
    const Cutoff cutoff = find_cutoff(k, [=](uint32_t low, uint32_t high, auto body) __attribute__((always_inline)) {
        each_at_least(n, x, low, [=](uint32_t bits, size_t) __attribute__((always_inline)) {
            if (bits < high) body(bits);
            return true;
        });
    });
    TopK top_k(k, cutoff, index);
    each_at_least(n, x, cutoff.bits, [&](uint32_t bits, size_t i) __attribute__((always_inline)) {
        return top_k.take(bits, uint32_t(i));
    });
    top_k.finish();
}

}  // namespace
