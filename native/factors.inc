// Product of sufficient factors. Each element is summed in order of k, so tiling does not affect the result.

namespace {

constexpr size_t TILE_ROWS = 4, TILE_COLUMNS = 2 * LANES;

// Computes out += weight * sum(u_k[row] * v_k[column]) for one tile. u has row stride m, and v has row stride n.
template <size_t rows>
inline __attribute__((always_inline)) void factors_tile(size_t depth, const float* u, size_t m, const float* v,
                                                        size_t n, float* out, Vec weight) {
    Vec low[rows], high[rows];
    for (size_t r = 0; r < rows; ++r) {
        low[r] = Vec::all(u[r]) * Vec::load(v);
        high[r] = Vec::all(u[r]) * Vec::load(v + LANES);
    }
    for (size_t k = 1; k < depth; ++k) {
        const float* u_k = u + k * m;
        const Vec left = Vec::load(v + k * n), right = Vec::load(v + k * n + LANES);
        for (size_t r = 0; r < rows; ++r) {
            const Vec factor = Vec::all(u_k[r]);
            low[r] = low[r] + factor * left;
            high[r] = high[r] + factor * right;
        }
    }
    for (size_t r = 0; r < rows; ++r, out += n) {
        (Vec::load(out) + low[r] * weight).store(out);
        (Vec::load(out + LANES) + high[r] * weight).store(out + LANES);
    }
}

template <size_t rows>
void factors_rows(size_t depth, const float* u, size_t m, const float* v, size_t n, float* out, float weight) {
    const Vec weight_V = Vec::all(weight);
    size_t column = 0;
    for (; column + TILE_COLUMNS <= n; column += TILE_COLUMNS)
        factors_tile<rows>(depth, u, m, v + column, n, out + column, weight_V);
    for (size_t r = 0; r < rows; ++r)
        for (size_t c = column; c < n; ++c) {
            float sum = u[r] * v[c];
            for (size_t k = 1; k < depth; ++k) sum = sum + u[k * m + r] * v[k * n + c];
            out[r * n + c] = out[r * n + c] + sum * weight;
        }
}

void factors_add(size_t depth, size_t m, size_t n, const float* u, const float* v, float* out, float weight) {
    if (depth == 0) return;
    size_t row = 0;
    for (; row + TILE_ROWS <= m; row += TILE_ROWS)
        factors_rows<TILE_ROWS>(depth, u + row, m, v, n, out + row * n, weight);
    for (; row < m; ++row) factors_rows<1>(depth, u + row, m, v, n, out + row * n, weight);
}

}  // namespace
