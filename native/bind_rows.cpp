// Python bindings of the embedding row store. Each validates lengths and row numbers, and runs without the GIL.
#include "bind.h"

#include <nanobind/stl/vector.h>

#include "rows.h"

namespace ps {

namespace {

void expect_shape(size_t rows, size_t columns, size_t floats) {
    size_t expected;
    if (__builtin_mul_overflow(rows, columns, &expected) || expected != floats)
        throw nb::value_error("Array length must equal rows * columns.");
}

void expect_array(const Rows& rows, size_t array) {
    if (array >= rows.widths().size()) throw nb::index_error("State array index out of range.");
}

void expect_rows(bool in_range) {
    if (!in_range) throw nb::index_error("Row number out of range.");
}

// Validates sizes, then calls `work(n, row numbers)` without the GIL. Throws if it reports an invalid row number.
template <typename Work>
void with_rows(const Rows& rows, size_t array, In<uint32_t> number, size_t floats, Work work) {
    const size_t n = number.shape(0);
    expect_array(rows, array);
    expect_shape(n, rows.widths()[array], floats);
    bool in_range;
    {
        GilRelease nogil(floats * 4);
        in_range = work(n, number.data());
    }
    expect_rows(in_range);
}

template <auto fill>
void bind_initializer(nb::module_& m, const char* name) {
    m.def(name, [](In<uint64_t> key, uint64_t salt, double scale, Out<float> out) {
        const size_t n = key.shape(0), columns = n ? out.shape(0) / n : 0;
        expect_shape(n, columns, out.shape(0));
        GilRelease nogil(out.shape(0) * 4);
        fill(n, key.data(), salt, columns, float(scale), out.data());
    }, arg("key_U"), nb::arg("salt"), nb::arg("scale"), arg("out"));
}

}  // namespace

void bind_rows(nb::module_& m) {
    nb::class_<Rows>(m, "Rows")
        .def(nb::init<std::vector<size_t>, unsigned>(), nb::arg("widths"), nb::arg("bits"))
        .def("__len__", &Rows::size)
        .def_prop_ro("waiting", &Rows::waiting)
        .def_prop_ro("nbytes", &Rows::bytes)
        .def("read", [](const Rows& rows, In<uint64_t> key, Out<float> out, Out<uint32_t> missing) {
            const size_t n = length(key, missing);
            expect_shape(n, rows.widths()[0], out.shape(0));
            GilRelease nogil(out.shape(0) * 4);
            return rows.read(n, key.data(), out.data(), missing.data());
        }, arg("key_U"), arg("out"), arg("missing_U"))
        .def("open", [](Rows& rows, In<uint64_t> key, uint32_t stamp, uint32_t admit, Out<uint32_t> number,
                        Out<uint32_t> created) {
            const size_t n = length(key, number, created);
            GilRelease nogil(n * 8);
            return rows.open(n, key.data(), stamp, admit, number.data(), created.data());
        }, arg("key_U"), nb::arg("stamp"), nb::arg("admit"), arg("number_U"), arg("created_U"))
        .def("look", [](const Rows& rows, In<uint64_t> key, Out<uint32_t> number, Out<uint32_t> stamp) {
            const size_t n = length(key, number, stamp);
            GilRelease nogil(n * 8);
            rows.look(n, key.data(), number.data(), stamp.data());
        }, arg("key_U"), arg("number_U"), arg("stamp_U"))
        .def("drop", [](Rows& rows, In<uint64_t> key) {
            GilRelease nogil(key.shape(0) * 8);
            rows.drop(key.shape(0), key.data());
        }, arg("key_U"))
        .def("entries", [](const Rows& rows, uint64_t first, uint64_t last, Out<uint64_t> key, Out<uint32_t> number,
                           Out<uint32_t> stamp) {
            const size_t capacity = length(key, number, stamp);
            if (last < first) throw nb::value_error("The key range requires first <= last.");
            GilRelease nogil(rows.bytes());
            return rows.entries(first, last, capacity, key.data(), number.data(), stamp.data());
        }, nb::arg("first"), nb::arg("last"), arg("key_E"), arg("number_E"), arg("stamp_E"))
        .def("restore", [](Rows& rows, In<uint64_t> key, In<uint32_t> stamp, Out<uint32_t> number) {
            const size_t n = length(key, stamp, number);
            GilRelease nogil(n * 8);
            rows.restore(n, key.data(), stamp.data(), number.data());
        }, arg("key_E"), arg("stamp_E"), arg("number_E"))
        .def("gather", [](const Rows& rows, size_t array, In<uint32_t> number, Out<float> out) {
            with_rows(rows, array, number, out.shape(0), [&](size_t n, const uint32_t* numbers) {
                return rows.gather(array, n, numbers, out.data());
            });
        }, nb::arg("array"), arg("number_U"), arg("out"))
        .def("scatter", [](Rows& rows, size_t array, In<uint32_t> number, In<float> from) {
            with_rows(rows, array, number, from.shape(0), [&](size_t n, const uint32_t* numbers) {
                return rows.scatter(array, n, numbers, from.data());
            });
        }, nb::arg("array"), arg("number_U"), arg("values"))
        .def("add", [](Rows& rows, In<uint32_t> number, In<float> grad) {
            with_rows(rows, 0, number, grad.shape(0), [&](size_t n, const uint32_t* numbers) {
                return rows.add(n, numbers, grad.data(), table().f32);
            });
        }, arg("number_U"), arg("grad"))
        .def("sgd", [](Rows& rows, In<uint32_t> number, In<float> grad, double lr) {
            with_rows(rows, 0, number, grad.shape(0), [&](size_t n, const uint32_t* numbers) {
                return rows.sgd(n, numbers, grad.data(), float(lr), table().f32);
            });
        }, arg("number_U"), arg("grad"), nb::arg("lr"))
        .def("adagrad", [](Rows& rows, In<uint32_t> number, In<float> grad, double lr, double eps) {
            expect_array(rows, 1);
            with_rows(rows, 0, number, grad.shape(0), [&](size_t n, const uint32_t* numbers) {
                return rows.adagrad(n, numbers, grad.data(), float(lr), float(eps), table().f32);
            });
        }, arg("number_U"), arg("grad"), nb::arg("lr"), nb::arg("eps"));
    m.def("keys_fault", [](In<uint64_t> key, uint64_t first, uint64_t last) {
        return int(keys_fault(key.shape(0), key.data(), first, last));
    }, arg("key_U"), nb::arg("first"), nb::arg("last"));
    m.def("group_keys", [](In<uint64_t> key, Out<uint64_t> unique, Out<uint32_t> position) {
        const size_t n = length(key, unique, position);
        if (n >> 32) throw nb::value_error("expected fewer than 2^32 keys");
        GilRelease nogil(n * 8);
        return group_keys(n, key.data(), unique.data(), position.data());
    }, arg("key_N"), arg("unique_N"), arg("position_N"));
    m.def("sum_rows", [](In<uint32_t> position, In<float> row, size_t columns, Out<float> out) {
        const size_t n = position.shape(0);
        expect_shape(n, columns, row.shape(0));
        bool in_range;
        {
            GilRelease nogil(row.shape(0) * 4);
            in_range = sum_rows(n, columns, position.data(), row.data(), columns ? out.shape(0) / columns : 0,
                                out.data());
        }
        expect_rows(in_range);
    }, arg("position_N"), arg("rows"), nb::arg("columns"), arg("out"));
    bind_initializer<uniform_rows>(m, "uniform_rows");
    bind_initializer<normal_rows>(m, "normal_rows");
}

}  // namespace ps
