// Gather, scatter and encoding of sparse indices. The code is scalar, so all dispatch targets share one build. The
// reference implementations are in ps/kernels/sparse.py and ps/kernels/threshold.py.
//
// Indices are untrusted: the bool functions return false for an index >= n, and never write out of bounds.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

namespace ps {

using std::size_t;

bool gather(size_t n, const float* value, size_t k, const uint32_t* index, float* out);
bool clear(size_t n, float* out, size_t k, const uint32_t* index);
bool scatter_add(size_t n, float* out, size_t k, const uint32_t* index, const void* value, float weight);
bool threshold_sparse_add(size_t n, float* out, size_t k, const void* body, float step);

bool bitmap_encode(size_t k, const uint32_t* index, size_t n, uint8_t* out);
size_t bitmap_count(size_t bytes, const uint8_t* bitmap);
// Writes at most k indices and returns the number of set bits.
size_t bitmap_decode(size_t bytes, const uint8_t* bitmap, size_t k, uint32_t* index);

size_t varint_bytes(size_t k, const uint32_t* index);
// Writes at most `capacity` bytes and returns the length of the full encoding.
size_t varint_encode(size_t k, const uint32_t* index, size_t capacity, uint8_t* out);
// Writes at most k indices and returns the number of varints in `code`.
size_t varint_decode(size_t bytes, const uint8_t* code, size_t k, uint32_t* index);
std::string varint_fault(size_t bytes, const uint8_t* code, size_t k, size_t n);

}  // namespace ps
