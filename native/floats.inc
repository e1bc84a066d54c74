// Kernels of the fp16 (scaled per block) and bf16 codecs.

namespace {

constexpr float HALF_MAX = 32752.0f;

void half_encode(size_t n, const float* grad, float* residual, size_t block, uint8_t* body) {
    uint8_t* halves = body + 4 * block_count(n, block);
    const Vec top_V = Vec::all(HALF_MAX), bottom_V = Vec::all(-HALF_MAX);
    for (size_t start = 0, b = 0; start < n; start += block, ++b) {
        const size_t size = n - start < block ? n - start : block;
        float* error = residual ? residual + start : nullptr;
        const float* c = error ? error : grad + start;
        const float top = corrected_absmax(size, grad + start, error);
        const float power = float_of(bits_of(top) & 0x7f800000u) * 0x1p-14f;
        const float scale = power > 0x1p-126f ? power : 0x1p-126f;
        reinterpret_cast<FrameFloat*>(body)[b] = scale;
        const Vec scale_V = Vec::all(scale), inverse_V = Vec::all(1.0f / scale);
        uint8_t* to = halves + 2 * start;
        each_vector(size, [=](size_t i, size_t count, auto load, auto store) __attribute__((always_inline)) {
            const Vec x = load(c + i);
            uint8_t half[2 * LANES];
            uint8_t* at = count == LANES ? to + 2 * i : half;
            store_halves(maximum(minimum(x * inverse_V, top_V), bottom_V), at);
            if (error) store(x - load_halves(at) * scale_V, error + i);
            if (count != LANES) __builtin_memcpy(to + 2 * i, half, 2 * count);
        });
    }
}

void half_decode_add(size_t n, const uint8_t* body, size_t block, float* out, float weight) {
    const uint8_t* halves = body + 4 * block_count(n, block);
    const Vec weight_V = Vec::all(weight);
    for (size_t start = 0, b = 0; start < n; start += block, ++b) {
        const size_t size = n - start < block ? n - start : block;
        const Vec scale_V = Vec::all(reinterpret_cast<const FrameFloat*>(body)[b]);
        const uint8_t* from = halves + 2 * start;
        float* to = out + start;
        each_vector(size, [=](size_t i, size_t count, auto load, auto store) __attribute__((always_inline)) {
            uint8_t half[2 * LANES] = {};
            if (count != LANES) __builtin_memcpy(half, from + 2 * i, 2 * count);
            const Vec value = load_halves(count == LANES ? from + 2 * i : half);
            store(load(to + i) + value * scale_V * weight_V, to + i);
        });
    }
}

int bits_max(size_t n, const uint8_t* half) {
    const FrameU16* from = reinterpret_cast<const FrameU16*>(half);
    uint16_t top = 0;
    EACH(i, n) {
        const uint16_t bits = from[i] & 0x7fffu;
        top = bits > top ? bits : top;
    }
    return top;
}

inline uint32_t bfloat_of(float c) {
    const uint32_t bits = bits_of(c), high = (bits + 0x7fffu + (bits >> 16 & 1u)) >> 16;
    return high - ((high & 0x7fffu) == 0x7f80u);
}

void bfloat_encode(size_t n, const float* grad, float* residual, uint8_t* body) {
    FrameU16* to = reinterpret_cast<FrameU16*>(body);
    if (!residual) {
        EACH(i, n) to[i] = uint16_t(bfloat_of(grad[i]));
        return;
    }
    EACH(i, n) {
        const float c = grad[i] + residual[i];
        const uint32_t high = bfloat_of(c);
        to[i] = uint16_t(high);
        residual[i] = c - float_of(high << 16);
    }
}

void bfloat_decode_add(size_t n, const uint8_t* body, float* out, float weight) {
    const FrameU16* from = reinterpret_cast<const FrameU16*>(body);
    EACH(i, n) out[i] = out[i] + weight * float_of(uint32_t(from[i]) << 16);
}

}  // namespace
