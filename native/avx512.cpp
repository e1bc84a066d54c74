// Instantiates all kernels for AVX-512. CMakeLists.txt sets the instruction set flags.
#if defined(__GNUC__) && !defined(__clang__)
#pragma GCC diagnostic ignored "-Wuninitialized"  // false positives in GCC 12's intrinsics (GCC bug 105593)
#pragma GCC diagnostic ignored "-Wmaybe-uninitialized"
#endif
#include "table.inc"

namespace ps {
const KernelTable avx512_table = {elementwise<float>(), elementwise<double>(), CODECS};
}
