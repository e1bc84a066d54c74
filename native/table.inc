// All kernels of one dispatch target. Everything here needs internal linkage; otherwise the linker would keep one
// target's build and use it for all.
#include "simd.h"

#include "elementwise.inc"
#include "onebit.inc"
#include "hadamard.inc"
#include "quantize.inc"
#include "floats.inc"
#include "sparse.inc"
#include "factors.inc"

namespace {

constexpr ps::Codecs CODECS = {
    onebit_encode,
    onebit_decode_add,
    onebit_mean,
    onebit_move,
    onebit_finite,
    hadamard::encode,
    hadamard::move,
    hadamard::decode_add,
    hadamard::mean,
    hadamard::valid,
    sign_encode,
    sign_decode_add,
    int8_encode,
    int8_decode_add,
    qsgd_encode,
    qsgd_decode_add,
    qsgd_code_max,
    half_encode,
    half_decode_add,
    bits_max,
    bfloat_encode,
    bfloat_decode_add,
    triad,
    accumulate,
    momentum_accumulate,
    scaled_add,
    threshold_count,
    threshold_sparse,
    threshold_dense,
    threshold_dense_add,
    has_invalid_code,
    threshold_clip,
    largest,
    factors_add,
};

}  // namespace
