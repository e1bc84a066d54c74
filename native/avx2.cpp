// Instantiates all kernels for AVX2. CMakeLists.txt sets the instruction set flags.
#include "table.inc"

namespace ps {
const KernelTable avx2_table = {elementwise<float>(), elementwise<double>(), CODECS};
}
