// Bindings of the rotated 1-bit kernels: validate the layout, allocate scratch space, and run without the GIL.
#include "bind.h"

#include <nanobind/stl/optional.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <tuple>
#include <vector>

namespace ps {

namespace {

size_t scale_bytes(size_t columns) { return (columns + 63) / 64 * 2; }

size_t bit_bytes(size_t columns) {
    const size_t rest = columns % 64;
    return columns / 64 * 8 + (rest > 32 ? 8 : rest > 16 ? 4 : rest ? 2 : 0);
}

HadamardLayout make_layout(size_t n, size_t width, bool scaled) {
    if (width < 1 || width >= size_t(1) << 31) throw nb::value_error("width: expected 1 to 2^31 - 1");
    if (scaled && n % width) throw nb::value_error("Column scales require whole rows.");
    const size_t rows = n / width, scales_at = scaled ? width : 0;
    const size_t bits_at = scales_at + rows * scale_bytes(width) + scale_bytes(n % width);
    const size_t bytes = bits_at + rows * bit_bytes(width) + bit_bytes(n % width);
    return {n, width, scaled, scales_at, bits_at, bytes};
}

HadamardLayout checked_layout(size_t n, size_t width, bool scaled, size_t bytes) {
    const HadamardLayout layout = make_layout(n, width, scaled);
    if (layout.bytes != bytes) throw nb::value_error("The frame length does not match the slice.");
    return layout;
}

// Floats that start at a cache line, so that vector loads do not straddle two.
class Scratch {
public:
    explicit Scratch(size_t count) : lines_((count + 15) / 16) {}
    float* data() { return reinterpret_cast<float*>(lines_.data()); }

private:
    struct alignas(64) Line {
        float values[16];
    };
    std::vector<Line> lines_;
};

}  // namespace

void bind_hadamard(nb::module_& m) {
    m.def("hadamard_bytes", [](size_t n, size_t width, bool scaled) { return make_layout(n, width, scaled).bytes; },
          nb::arg("n"), nb::arg("width"), nb::arg("scaled"));
    m.def("hadamard_encode", [](In<float> grad, std::optional<Out<float>> residual, size_t width, bool scaled,
                                uint32_t seed, Out<uint8_t> body) {
        const size_t n = residual ? length(grad, *residual) : length(grad);
        const HadamardLayout layout = checked_layout(n, width, scaled, body.shape(0));
        GilRelease release(n * 4);
        table().codecs.hadamard_encode(layout, grad.data(), residual ? residual->data() : nullptr, seed, body.data(),
                                       Scratch(2 * width).data());
    }, arg("grad_N"), arg("residual_N").none(), nb::arg("width"), nb::arg("scaled"), nb::arg("seed"), arg("body"));
    m.def("hadamard_decode_add", [](In<uint8_t> body, size_t width, bool scaled, uint32_t seed, Out<float> out,
                                    double weight) {
        const HadamardLayout layout = checked_layout(out.shape(0), width, scaled, body.shape(0));
        GilRelease release(layout.n * 4);
        table().codecs.hadamard_decode_add({layout, body.data(), seed, float(weight)}, out.data(), Scratch(width).data());
    }, arg("body"), nb::arg("width"), nb::arg("scaled"), nb::arg("seed"), arg("out_N"), nb::arg("weight"));
    m.def("hadamard_mean", [](std::vector<std::tuple<In<uint8_t>, size_t, bool, uint32_t>> frames,
                              std::vector<double> weights, double total, Out<float> out) {
        if (frames.empty() || frames.size() != weights.size())
            throw nb::value_error("Pass at least one frame, and one weight per frame.");
        std::vector<HadamardTerm> terms;
        for (const auto& [body, width, scaled, seed] : frames) {
            const HadamardLayout layout = checked_layout(out.shape(0), width, scaled, body.shape(0));
            terms.push_back({layout, body.data(), seed, float(weights[terms.size()])});
            if (width != terms[0].layout.width) throw nb::value_error("All frames must have the same width.");
        }
        GilRelease release(out.shape(0) * 4);
        table().codecs.hadamard_mean(terms.size(), terms.data(), float(total), out.data(),
                                     Scratch(terms.size() * terms[0].layout.width).data());
    }, arg("frames"), nb::arg("weights"), nb::arg("total"), arg("out_N"));
    m.def("hadamard_move", [](In<float> w, Out<float> view, size_t width, uint32_t seed, Out<uint8_t> body) {
        const HadamardLayout layout = checked_layout(length(w, view), width, false, body.shape(0));
        GilRelease release(layout.n * 4);
        table().codecs.hadamard_move(layout, w.data(), view.data(), seed, body.data(), Scratch(2 * width).data());
        return table().codecs.hadamard_valid(layout, body.data());
    }, arg("w_N"), arg("view_N"), nb::arg("width"), nb::arg("seed"), arg("body"));
    m.def("hadamard_valid", [](In<uint8_t> body, size_t n, size_t width, bool scaled) {
        return table().codecs.hadamard_valid(checked_layout(n, width, scaled, body.shape(0)), body.data());
    }, arg("body"), nb::arg("n"), nb::arg("width"), nb::arg("scaled"));
}

}  // namespace ps
