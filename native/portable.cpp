// Instantiates all kernels for the compiler's baseline instruction set.
#include "table.inc"

namespace ps {
const KernelTable portable_table = {elementwise<float>(), elementwise<double>(), CODECS};
}
