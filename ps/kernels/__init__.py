"""Per-element compute kernels for commits, codecs and embedding tables, in native code or NumPy.

Kernel functions work in place on flat, contiguous float32 or float64 buffers. They keep no state, take no locks and
release the GIL. Codec kernels take float32 arrays and byte buffers, which may be unaligned.

The NumPy reference implementations define the results, and each native kernel must match its reference bitwise. Kernels
therefore use only + - * / sqrt and exact operations (abs, sign, compare, copysign), in the written order, with one
rounding each and no fused multiply-add. Codec reductions use `quantization_groups.lane_sums`. Block size and slicing
never affect a result.
"""

from __future__ import annotations

from ps.kernels import (
    dcasgd,
    embedding_rows,
    factors,
    hadamard,
    half_precision,
    lowrank,
    onebit,
    optimizers,
    quantize,
    sparse,
    sum_scale_finite,
    threshold,
)
from ps.kernels.blockwise import blocks
from ps.kernels.dispatch import ACTIVE_BACKEND, available, kernel
from ps.kernels.half_precision import HALF_BITS_MAX, HALF_BLOCK, SCALE_BITS_MAX, SCALE_BITS_MIN, split_halves
from ps.kernels.lowrank import factor, product_add, product_bound
from ps.kernels.onebit import words
from ps.kernels.quantization_groups import FLOAT32_MAX
from ps.kernels.quantize import INT8_LEVELS, bits_per_code, random_key, unit_max
from ps.kernels.sum_scale_finite import dots, power, sum_of_squares

all_finite = kernel(sum_scale_finite.all_finite)
weighted_sum = kernel(sum_scale_finite.weighted_sum)
scale_into = kernel(sum_scale_finite.scale_into)
divide = kernel(sum_scale_finite.divide)
compensate = kernel(dcasgd.compensate)
compensate_adaptive = kernel(dcasgd.compensate_adaptive)
factors_add = kernel(factors.factors_add)
add = kernel(optimizers.add)
sgd = kernel(optimizers.sgd)
momentum = kernel(optimizers.momentum)
nesterov = kernel(optimizers.nesterov)
adagrad = kernel(optimizers.adagrad)
rmsprop = kernel(optimizers.rmsprop)
adam = kernel(optimizers.adam)
ftrl_start = kernel(optimizers.ftrl_start)
ftrl = kernel(optimizers.ftrl)

onebit_encode = kernel(onebit.onebit_encode)
onebit_decode_add = kernel(onebit.onebit_decode_add)
onebit_mean = kernel(onebit.onebit_mean)
onebit_move = kernel(onebit.onebit_move)
onebit_finite = kernel(onebit.onebit_finite)
hadamard_bytes = kernel(hadamard.hadamard_bytes)
hadamard_encode = kernel(hadamard.hadamard_encode)
hadamard_decode_add = kernel(hadamard.hadamard_decode_add)
hadamard_mean = kernel(hadamard.hadamard_mean)
hadamard_move = kernel(hadamard.hadamard_move)
hadamard_valid = kernel(hadamard.hadamard_valid)
sign_encode = kernel(onebit.sign_encode)
sign_decode_add = kernel(onebit.sign_decode_add)
int8_encode = kernel(quantize.int8_encode)
int8_decode_add = kernel(quantize.int8_decode_add)
qsgd_encode = kernel(quantize.qsgd_encode)
qsgd_decode_add = kernel(quantize.qsgd_decode_add)
qsgd_code_max = kernel(quantize.qsgd_code_max)
half_encode = kernel(half_precision.half_encode)
half_decode_add = kernel(half_precision.half_decode_add)
bfloat_encode = kernel(half_precision.bfloat_encode)
bfloat_decode_add = kernel(half_precision.bfloat_decode_add)
bits_max = kernel(half_precision.bits_max)
threshold_count = kernel(threshold.threshold_count)
threshold_sparse = kernel(threshold.threshold_sparse)
threshold_dense = kernel(threshold.threshold_dense)
threshold_sparse_add = kernel(threshold.threshold_sparse_add)
threshold_dense_add = kernel(threshold.threshold_dense_add)
threshold_dense_fault = kernel(threshold.threshold_dense_fault)
threshold_clip = kernel(threshold.threshold_clip)
accumulate = kernel(sparse.accumulate)
momentum_accumulate = kernel(sparse.momentum_accumulate)
largest = kernel(sparse.largest)
gather = kernel(sparse.gather)
clear = kernel(sparse.clear)
scatter_add = kernel(sparse.scatter_add)
bitmap_encode = kernel(sparse.bitmap_encode)
bitmap_decode = kernel(sparse.bitmap_decode)
bitmap_count = kernel(sparse.bitmap_count)
varint_bytes = kernel(sparse.varint_bytes)
varint_encode = kernel(sparse.varint_encode)
varint_decode = kernel(sparse.varint_decode)
varint_fault = kernel(sparse.varint_fault)
scaled_add = kernel(lowrank.scaled_add)
RowStore = kernel(embedding_rows.RowStore, native_name="Rows")
keys_fault = kernel(embedding_rows.keys_fault)
group_keys = kernel(embedding_rows.group_keys)
sum_rows = kernel(embedding_rows.sum_rows)
uniform_rows = kernel(embedding_rows.uniform_rows)
normal_rows = kernel(embedding_rows.normal_rows)

__all__ = [
    "ACTIVE_BACKEND",
    "available",
    "adagrad",
    "adam",
    "add",
    "all_finite",
    "blocks",
    "compensate",
    "compensate_adaptive",
    "divide",
    "dots",
    "factors_add",
    "ftrl",
    "ftrl_start",
    "momentum",
    "nesterov",
    "power",
    "rmsprop",
    "scale_into",
    "sgd",
    "sum_of_squares",
    "weighted_sum",
    "FLOAT32_MAX",
    "HALF_BITS_MAX",
    "HALF_BLOCK",
    "INT8_LEVELS",
    "SCALE_BITS_MAX",
    "SCALE_BITS_MIN",
    "onebit_encode",
    "onebit_decode_add",
    "onebit_mean",
    "onebit_move",
    "onebit_finite",
    "hadamard_bytes",
    "hadamard_encode",
    "hadamard_decode_add",
    "hadamard_mean",
    "hadamard_move",
    "hadamard_valid",
    "sign_encode",
    "sign_decode_add",
    "int8_encode",
    "int8_decode_add",
    "qsgd_encode",
    "qsgd_decode_add",
    "qsgd_code_max",
    "half_encode",
    "half_decode_add",
    "bfloat_encode",
    "bfloat_decode_add",
    "bits_max",
    "threshold_count",
    "threshold_sparse",
    "threshold_dense",
    "threshold_sparse_add",
    "threshold_dense_add",
    "threshold_dense_fault",
    "threshold_clip",
    "accumulate",
    "momentum_accumulate",
    "largest",
    "gather",
    "clear",
    "scatter_add",
    "bitmap_encode",
    "bitmap_decode",
    "bitmap_count",
    "varint_bytes",
    "varint_encode",
    "varint_decode",
    "varint_fault",
    "scaled_add",
    "words",
    "bits_per_code",
    "random_key",
    "unit_max",
    "split_halves",
    "factor",
    "product_add",
    "product_bound",
]
