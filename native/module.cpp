// The Python module ps.kernels._native: CPU feature detection, dispatch and registration of the bindings.
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>

#include <string>
#include <vector>

#include "bind.h"

#ifdef PS_X86
#include <cpuid.h>
#endif

namespace ps {

namespace {

#ifdef PS_X86
// All AVX2 CPUs have F16C, but a hypervisor may hide it. Some compilers' __builtin_cpu_supports cannot query it.
bool has_f16c() {
    unsigned a, b, c, d;
    return __get_cpuid(1, &a, &b, &c, &d) && (c & bit_F16C);
}
#endif

struct Target {
    const char* name;
    const KernelTable* table;
    bool is_supported;
};

const Target* targets() {
#ifdef PS_X86
    __builtin_cpu_init();
    static const Target all[] = {
        {"avx512", &avx512_table,
         __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
             __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl") && has_f16c()},
        {"avx2", &avx2_table, __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma") && has_f16c()},
        {"portable", &portable_table, true},
        {nullptr, nullptr, false},
    };
#else
    static const Target all[] = {{"portable", &portable_table, true}, {nullptr, nullptr, false}};
#endif
    return all;
}

const Target* in_use = nullptr;

std::vector<std::string> available() {
    std::vector<std::string> names;
    for (const Target* t = targets(); t->name; ++t)
        if (t->is_supported) names.emplace_back(t->name);
    return names;
}

void use(const std::string& name) {
    for (const Target* t = targets(); t->name; ++t)
        if (t->is_supported && name == t->name) {
            in_use = t;
            return;
        }
    throw nb::value_error(("This machine does not support the dispatch target " + name).c_str());
}

}  // namespace

const KernelTable& table() { return *in_use->table; }

}  // namespace ps

NB_MODULE(_native, m) {
    namespace nb = nanobind;
    nb::set_leak_warnings(false);
    m.doc() = "Native kernels. Each matches the NumPy reference implementation of the same name in ps.kernels.";
    ps::use(ps::available().front());
    m.def("available", &ps::available, "Return the dispatch targets that this machine supports, fastest first.");
    m.def("use", &ps::use, nb::arg("target"), "Select the dispatch target for all later kernel calls.");
    m.def("in_use", [] { return ps::in_use->name; }, "Return the name of the selected dispatch target.");
    ps::bind_elementwise(m);
    ps::bind_codecs(m);
    ps::bind_hadamard(m);
    ps::bind_sparse(m);
    ps::bind_rows(m);
}
