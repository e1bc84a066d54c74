// Array types and helpers shared by the Python bindings.
#pragma once

#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>

#include <optional>

#include "table.h"

namespace ps {

namespace nb = nanobind;

template <typename T>
using In = nb::ndarray<const T, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
template <typename T>
using Out = nb::ndarray<T, nb::ndim<1>, nb::c_contig, nb::device::cpu>;

const KernelTable& table();  // the kernels of the selected dispatch target

void bind_elementwise(nb::module_& m);
void bind_codecs(nb::module_& m);
void bind_hadamard(nb::module_& m);
void bind_sparse(nb::module_& m);
void bind_rows(nb::module_& m);

inline auto arg(const char* name) { return nb::arg(name).noconvert(); }

// Releases the GIL for its scope, if the input is large enough to justify the cost of reacquiring it.
class GilRelease {
public:
    explicit GilRelease(size_t bytes) {
        if (bytes >= 64 * 1024) released_.emplace();
    }

private:
    std::optional<nb::gil_scoped_release> released_;
};

template <typename First, typename... Rest>
size_t length(const First& first, const Rest&... rest) {
    const size_t n = first.shape(0);
    if (((rest.shape(0) != n) || ...)) throw nb::value_error("All arrays must have the same length.");
    return n;
}

}  // namespace ps
