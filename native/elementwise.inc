// Element-wise kernels, compiled once per dispatch target. The build disables contraction and there are no
// floating-point reductions, so each operation rounds once, in the written order, at any vector width.

namespace {

using ps::size_t;

constexpr size_t BLOCK = 4096;  // elements that stay in the L1 cache between passes

inline uint64_t bits_of(double x) { return __builtin_bit_cast(uint64_t, x); }
constexpr uint32_t exponent_of(float) { return 0x7f800000u; }
constexpr uint64_t exponent_of(double) { return 0x7ff0000000000000u; }

inline float square_root(float x) { return __builtin_sqrtf(x); }
inline double square_root(double x) { return __builtin_sqrt(x); }
inline float copy_sign(float x, float s) { return __builtin_copysignf(x, s); }
inline double copy_sign(double x, double s) { return __builtin_copysign(x, s); }
inline float magnitude(float x) { return __builtin_fabsf(x); }
inline double magnitude(double x) { return __builtin_fabs(x); }

template <typename T>
bool all_finite(size_t n, const T* x) {
    constexpr auto exponent = exponent_of(T{});
    for (size_t start = 0; start < n; start += BLOCK) {
        const size_t count = n - start < BLOCK ? n - start : BLOCK;
        decltype(bits_of(T{})) bad = 0;
        for (size_t i = 0; i < count; ++i) bad |= (bits_of(x[start + i]) & exponent) == exponent;
        if (bad) return false;
    }
    return true;
}

// The division is fused with the last term, because a separate pass would leave the memory bus idle.
template <typename T>
void weighted_sum(size_t n, size_t count, const T* const* grads, const T* weights, T total, T* out) {
    for (size_t start = 0; start < n; start += BLOCK) {
        const size_t m = n - start < BLOCK ? n - start : BLOCK;
        T* out_B = out + start;
        for (size_t k = 0; k < count; ++k) {
            const T* grad = grads[k] + start;
            const T weight = weights[k];
            const bool divides = k + 1 == count && total != T(1);
            if (k == 0 && divides) {
                EACH(i, m) out_B[i] = grad[i] * weight / total;
            } else if (k == 0) {
                EACH(i, m) out_B[i] = grad[i] * weight;
            } else if (divides) {
                EACH(i, m) out_B[i] = (out_B[i] + grad[i] * weight) / total;
            } else {
                EACH(i, m) out_B[i] = out_B[i] + grad[i] * weight;
            }
        }
    }
}

template <typename T>
void scale_into(size_t n, const T* x, T factor, T* out) {
    EACH(i, n) out[i] = x[i] * factor;
}

template <typename T>
void divide(size_t n, const T* x, T total, T* out) {
    EACH(i, n) out[i] = x[i] / total;
}

template <typename T>
void add(size_t n, const T* w, const T* grad, T* out) {
    EACH(i, n) out[i] = w[i] + grad[i];
}

// Calls `body(i, g)` for each element, with g = grad + wd * w, or bitwise grad if wd is zero.
template <typename T, typename Body>
inline void each_decayed(size_t n, const T* w, const T* grad, T wd, Body body) {
    if (wd == T(0)) {
        EACH(i, n) body(i, grad[i]);
    } else {
        EACH(i, n) body(i, grad[i] + w[i] * wd);
    }
}

template <typename T>
void sgd(size_t n, const T* w, const T* grad, T* out, T lr, T wd) {
    each_decayed(n, w, grad, wd, [=](size_t i, T g) __attribute__((always_inline)) { out[i] = w[i] - g * lr; });
}

template <typename T>
void momentum(size_t n, const T* w, const T* grad, T* velocity, T* out, T lr, T wd, T decay) {
    each_decayed(n, w, grad, wd, [=](size_t i, T g) __attribute__((always_inline)) {
        const T v = velocity[i] * decay + g;
        velocity[i] = v;
        out[i] = w[i] - v * lr;
    });
}

template <typename T>
void nesterov(size_t n, const T* w, const T* grad, T* velocity, T* out, T lr, T wd, T decay) {
    each_decayed(n, w, grad, wd, [=](size_t i, T g) __attribute__((always_inline)) {
        const T v = velocity[i] * decay + g;
        velocity[i] = v;
        out[i] = w[i] - (v * decay + g) * lr;
    });
}

template <typename T>
void adagrad(size_t n, const T* w, const T* grad, T* square_sum, T* out, T lr, T wd, T eps) {
    each_decayed(n, w, grad, wd, [=](size_t i, T g) __attribute__((always_inline)) {
        const T sum = square_sum[i] + g * g;
        square_sum[i] = sum;
        out[i] = w[i] - g * lr / (square_root(sum) + eps);
    });
}

template <typename T>
void rmsprop(size_t n, const T* w, const T* grad, T* mean_square, T* out, T lr, T wd, T beta, T alpha, T eps) {
    each_decayed(n, w, grad, wd, [=](size_t i, T g) __attribute__((always_inline)) {
        const T mean = mean_square[i] * beta + g * g * alpha;
        mean_square[i] = mean;
        out[i] = w[i] - g * lr / (square_root(mean) + eps);
    });
}

template <typename T>
void adam(size_t n, const T* w, const T* grad, T* mean, T* mean_square, T* out, const ps::AdamScalars& s) {
    const T rate = T(s.rate), beta1 = T(s.beta1), alpha1 = T(s.alpha1), beta2 = T(s.beta2), alpha2 = T(s.alpha2);
    const T root = T(s.root), eps = T(s.eps), decoupled = T(s.decoupled_rate);
    const auto step = [=](size_t i, T g) __attribute__((always_inline)) {
        const T m = mean[i] * beta1 + g * alpha1;
        const T v = mean_square[i] * beta2 + g * g * alpha2;
        mean[i] = m;
        mean_square[i] = v;
        return m * rate / (square_root(v) / root + eps);
    };
    if (decoupled == T(0)) {
        each_decayed(n, w, grad, T(s.weight_decay),
                     [=](size_t i, T g) __attribute__((always_inline)) { out[i] = w[i] - step(i, g); });
    } else {
        EACH(i, n) out[i] = w[i] - (step(i, grad[i]) + w[i] * decoupled);
    }
}

template <typename T>
void ftrl_start(size_t n, const T* w, T* z, T threshold, T ridge) {
    EACH(i, n) {
        const T sign = w[i] > T(0) ? T(1) : w[i] < T(0) ? T(-1) : T(0);
        z[i] = -(w[i] * ridge + sign * threshold);
    }
}

template <typename T>
void ftrl(size_t n, const T* w, const T* grad, T* z, T* q, T* out, T lr, T wd, T threshold, T ridge) {
    each_decayed(n, w, grad, wd, [=](size_t i, T g) __attribute__((always_inline)) {
        const T before = square_root(q[i]);
        const T square = q[i] + g * g;
        const T after = square_root(square);
        const T sum = z[i] + (g * lr - (after - before) * w[i]);
        q[i] = square;
        z[i] = sum;
        const T excess = magnitude(sum) - threshold;
        out[i] = T(0) - copy_sign((excess < T(0) ? T(0) : excess) / (after + ridge), sum);
    });
}

// Returns g * (1 + clip(factor * g, -1, 1)), propagating NaN.
template <typename T>
inline T compensated(T g, T factor) {
    T f = factor * g;
    f = f > T(1) ? T(1) : f;
    f = f < T(-1) ? T(-1) : f;
    return (f + T(1)) * g;
}

template <typename T>
void compensate(size_t n, const T* w, const T* grad, const T* base, T* out, T lam) {
    EACH(i, n) out[i] = compensated(grad[i], (w[i] - base[i]) * lam);
}

template <typename T>
void compensate_adaptive(size_t n, const T* w, const T* grad, const T* base, T* mean_square, T* out, T lam, T beta,
                         T alpha, T eps) {
    EACH(i, n) {
        const T mean = mean_square[i] * beta + grad[i] * grad[i] * alpha;
        mean_square[i] = mean;
        out[i] = compensated(grad[i], (w[i] - base[i]) * lam / square_root(mean + eps));
    }
}

template <typename T>
constexpr ps::Elementwise<T> elementwise() {
    return {all_finite<T>, weighted_sum<T>, scale_into<T>, divide<T>, add<T>, sgd<T>, momentum<T>, nesterov<T>,
            adagrad<T>, rmsprop<T>, adam<T>, ftrl_start<T>, ftrl<T>, compensate<T>, compensate_adaptive<T>};
}

}  // namespace
