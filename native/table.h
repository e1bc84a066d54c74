// The function table that each dispatch target provides. The NumPy code in ps/kernels defines each kernel's result.
#pragma once

#include <cstddef>
#include <cstdint>

namespace ps {

using std::size_t;

// Aggregation and optimizer kernels. `out` may be `w`; no other arrays may overlap.
template <typename T>
struct Elementwise {
    bool (*all_finite)(size_t n, const T* x);
    void (*weighted_sum)(size_t n, size_t count, const T* const* grads, const T* weights, T total, T* out);
    void (*scale_into)(size_t n, const T* x, T factor, T* out);
    void (*divide)(size_t n, const T* x, T total, T* out);
    void (*add)(size_t n, const T* w, const T* grad, T* out);
    void (*sgd)(size_t n, const T* w, const T* grad, T* out, T lr, T wd);
    void (*momentum)(size_t n, const T* w, const T* grad, T* velocity, T* out, T lr, T wd, T decay);
    void (*nesterov)(size_t n, const T* w, const T* grad, T* velocity, T* out, T lr, T wd, T decay);
    void (*adagrad)(size_t n, const T* w, const T* grad, T* square_sum, T* out, T lr, T wd, T eps);
    void (*rmsprop)(size_t n, const T* w, const T* grad, T* mean_square, T* out, T lr, T wd, T beta, T alpha, T eps);
    void (*adam)(size_t n, const T* w, const T* grad, T* mean, T* mean_square, T* out, const struct AdamScalars& s);
    void (*ftrl_start)(size_t n, const T* w, T* z, T threshold, T ridge);
    void (*ftrl)(size_t n, const T* w, const T* grad, T* z, T* q, T* out, T lr, T wd, T threshold, T ridge);
    void (*compensate)(size_t n, const T* w, const T* grad, const T* base, T* out, T lam);
    void (*compensate_adaptive)(size_t n, const T* w, const T* grad, const T* base, T* mean_square, T* out, T lam,
                                T beta, T alpha, T eps);
};

// Computed in float64, and cast to the array type by the kernel.
struct AdamScalars {
    double rate, weight_decay, decoupled_rate, beta1, alpha1, beta2, alpha2, root, eps;
};

// QSGD encoder settings. `bits` is the width of one code.
struct QsgdParams {
    int32_t levels;
    int bits;
    bool l2;
    uint32_t key;
    float unit_max;
};

// A top-k candidate: the bit pattern of its magnitude, and its index.
struct Candidate {
    uint32_t bits, index;
};

// A cursor over one input frame of `onebit_mean`. `low` and `high` are the current group's weighted levels.
struct OneBitTerm {
    const uint8_t* records;
    float weight, low, high;
};

// The shape of a slice in the rotated 1-bit format, and the byte offsets and sizes within its body.
struct HadamardLayout {
    size_t n, width;
    bool scaled;
    size_t scales_at, bits_at, bytes;
};

// One rotated 1-bit frame of a weighted sum.
struct HadamardTerm {
    HadamardLayout layout;
    const uint8_t* body;
    uint32_t seed;
    float weight;
};

constexpr size_t CLIP_TILE = 32 * 1024;  // elements per partial sum; must match the reference

// Codec kernels for float32 slices. `records` and `body` may be unaligned, and `residual` may be null.
struct Codecs {
    void (*onebit_encode)(size_t n, const float* grad, float* residual, size_t group, bool mean_threshold,
                          uint8_t* records);
    void (*onebit_decode_add)(size_t n, const uint8_t* records, size_t group, float* out, float weight);
    void (*onebit_mean)(size_t n, size_t count, OneBitTerm* terms, float total, size_t group, float* out);
    // Returns false, leaving `view` and `records` partially written, if a difference is not finite.
    bool (*onebit_move)(size_t n, const float* w, float* view, size_t group, bool mean_threshold, uint8_t* records);
    bool (*onebit_finite)(size_t bytes, const uint8_t* records, size_t group);
    // `scratch` holds 2 * width floats for encoding, and width floats per term for decoding.
    void (*hadamard_encode)(const HadamardLayout& layout, const float* grad, float* residual, uint32_t seed,
                            uint8_t* body, float* scratch);
    void (*hadamard_move)(const HadamardLayout& layout, const float* w, float* view, uint32_t seed, uint8_t* body,
                          float* scratch);
    void (*hadamard_decode_add)(const HadamardTerm& term, float* out, float* scratch);
    void (*hadamard_mean)(size_t count, const HadamardTerm* terms, float total, float* out, float* scratch);
    bool (*hadamard_valid)(const HadamardLayout& layout, const uint8_t* body);
    void (*sign_encode)(size_t n, const float* grad, float* residual, size_t group, uint8_t* records);
    void (*sign_decode_add)(size_t n, const uint8_t* records, size_t group, float* out, float weight);
    void (*int8_encode)(size_t n, const float* grad, float* residual, size_t block, float unit_max, uint8_t* body);
    void (*int8_decode_add)(size_t n, const uint8_t* body, size_t block, float* out, float weight);
    void (*qsgd_encode)(size_t n, const float* grad, float* residual, size_t bucket, const QsgdParams& params,
                        uint8_t* body);
    void (*qsgd_decode_add)(size_t n, const uint8_t* body, size_t bucket, int32_t levels, int bits, float* out,
                            float weight);
    int (*qsgd_code_max)(size_t n, const uint8_t* packed, int bits);
    void (*half_encode)(size_t n, const float* grad, float* residual, size_t block, uint8_t* body);
    void (*half_decode_add)(size_t n, const uint8_t* body, size_t block, float* out, float weight);
    int (*bits_max)(size_t n, const uint8_t* half);
    void (*bfloat_encode)(size_t n, const float* grad, float* residual, uint8_t* body);
    void (*bfloat_decode_add)(size_t n, const uint8_t* body, float* out, float weight);
    void (*triad)(size_t n, const float* b, const float* c, float* out, float factor);
    void (*accumulate)(size_t n, const float* grad, float* residual);
    void (*momentum_accumulate)(size_t n, const float* grad, float* velocity, float* residual, float momentum);
    void (*scaled_add)(size_t n, const void* x, float* out, float weight);
    size_t (*threshold_count)(size_t n, const float* grad, float* residual, float t);
    // Encodes at most `capacity` elements and returns how many reach the threshold.
    size_t (*threshold_sparse)(size_t n, float* residual, float t, size_t capacity, void* body);
    void (*threshold_dense)(size_t n, float* residual, float t, uint8_t* body);
    void (*threshold_dense_add)(size_t n, const uint8_t* body, float* out, float step);
    bool (*has_invalid_code)(size_t bytes, const uint8_t* body);
    double (*threshold_clip)(size_t n, float* residual, float top);
    // Requires k <= n. `candidates` is optional scratch space, which enables a faster path if capacity > k.
    void (*largest)(size_t n, const float* x, size_t k, uint32_t* index, Candidate* candidates, size_t capacity);
    // Shapes: u (depth, m), v (depth, n), out (m, n).
    void (*factors_add)(size_t depth, size_t m, size_t n, const float* u, const float* v, float* out, float weight);
};

struct KernelTable {
    Elementwise<float> f32;
    Elementwise<double> f64;
    Codecs codecs;
};

extern const KernelTable portable_table;
#ifdef PS_X86
extern const KernelTable avx2_table;
extern const KernelTable avx512_table;
#endif

}  // namespace ps
