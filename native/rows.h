// Embedding row storage, indexed by 64-bit key. The reference implementation is in ps/kernels/embedding_rows.py.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "table.h"

namespace ps {

// Rows are stored in chunks of doubling size and never move. The index uses extendible hashing: each segment covers a
// key range and splits on its own, so growth never rehashes more than one segment at a time.
class Rows {
public:
    static constexpr uint32_t NONE = 0xffffffff;
    static constexpr uint32_t WAITING = 0x80000000;  // a key awaiting admission stores WAITING + its count

    // `widths` is the floats per row in each array, values first. All keys share their leading `bits` bits.
    Rows(std::vector<size_t> widths, unsigned bits);
    Rows(const Rows&) = delete;
    size_t size() const { return size_ - free_.size(); }
    size_t waiting() const { return waiting_; }
    const std::vector<size_t>& widths() const { return widths_; }
    size_t bytes() const;

    // Copies the keys' values to `out`. Writes the positions of keys without a row to `missing` and returns their
    // count.
    size_t read(size_t n, const uint64_t* key, float* out, uint32_t* missing) const;
    // Looks up row numbers and sets the keys' stamps. A key gets a zeroed row on its `admit`-th call, and NONE before.
    // Writes the positions of new rows to `created` and returns their count.
    size_t open(size_t n, const uint64_t* key, uint32_t stamp, uint32_t admit, uint32_t* number, uint32_t* created);
    // Looks up each key's stamp and its row number, WAITING + count, or NONE if the key is unknown.
    void look(size_t n, const uint64_t* key, uint32_t* number, uint32_t* stamp) const;
    void drop(size_t n, const uint64_t* key);
    // Exports the entries with first <= key <= last, in any order. Writes at most `capacity` and returns how many
    // exist.
    size_t entries(uint64_t first, uint64_t last, size_t capacity, uint64_t* key, uint32_t* number,
                   uint32_t* stamp) const;
    // Inserts entries exported by `entries`. Admitted keys get zeroed rows, whose numbers overwrite `number`.
    void restore(size_t n, const uint64_t* key, const uint32_t* stamp, uint32_t* number);

    // These skip NONE, and return false if any other row number is out of range.
    bool gather(size_t array, size_t n, const uint32_t* number, float* out) const;
    bool scatter(size_t array, size_t n, const uint32_t* number, const float* from);
    bool add(size_t n, const uint32_t* number, const float* grad, const Elementwise<float>& kernels);
    bool sgd(size_t n, const uint32_t* number, const float* grad, float lr, const Elementwise<float>& kernels);
    // Row-wise if the second array has one column.
    bool adagrad(size_t n, const uint32_t* number, const float* grad, float lr, float eps,
                 const Elementwise<float>& kernels);

private:
    struct Entry {
        uint64_t key;
        uint32_t number, stamp;  // number: row number + 1, WAITING + count, or 0 for an empty slot
    };
    struct Segment {
        std::unique_ptr<Entry[]> entry;
        uint32_t slots = 0, used = 0;
        unsigned depth = 0;  // local depth: the key bits after the first `bits_` that all entries share
    };
    struct Location {  // chunk index, row within the chunk, and the chunk's capacity
        size_t chunk, row, rows;
    };
    struct Release {
        size_t bytes = 0;
        void operator()(float* memory) const;
    };
    using Memory = std::unique_ptr<float[], Release>;

    static Memory zeros(size_t floats);
    static Entry* slot_of(const Segment& segment, uint64_t key);
    static void put(Segment& segment, const Entry& entry);
    static void resize(Segment& segment, uint32_t slots);
    size_t directory_index(uint64_t key) const;
    const Segment& segment_of(uint64_t key) const { return segments_[directory_[directory_index(key)]]; }
    Entry& entry_for(uint64_t key);  // finds the key or claims a slot for it, growing the index if needed
    void prefetch(uint64_t key) const;
    void split(uint32_t id);
    uint32_t allocate_row();
    static Location locate(uint32_t number);
    float* row(size_t array, const Location& loc) const;
    template <typename Step>
    bool each_row(size_t n, const uint32_t* number, size_t arrays, Step step) const;

    std::vector<size_t> widths_, offsets_;  // per array: floats per row, and their prefix sums
    bool is_interleaved_;  // with equal widths, a row's state is stored next to its values for cache locality
    unsigned bits_, depth_ = 0;
    size_t width_ = 0, size_ = 0, waiting_ = 0;  // width_ sums all arrays; size_ includes freed rows
    std::vector<Segment> segments_;
    std::vector<uint32_t> directory_;  // the `depth_` key bits after the first `bits_` -> segment
    std::vector<Memory> chunks_;  // row by row if interleaved, otherwise array by array
    std::vector<uint32_t> free_;  // numbers of evicted rows
};

enum class KeysFault { none, order, range };
// Checks that the keys are strictly ascending and within [first, last].
KeysFault keys_fault(size_t n, const uint64_t* key, uint64_t first, uint64_t last);
// Writes the sorted distinct keys and each input key's position among them. Returns the number of distinct keys.
size_t group_keys(size_t n, const uint64_t* key, uint64_t* unique, uint32_t* position);
// Adds row i to row position[i] of `out`, in input order. Returns false if a position is >= `rows`.
bool sum_rows(size_t n, size_t columns, const uint32_t* position, const float* row, size_t rows, float* out);

void uniform_rows(size_t n, const uint64_t* key, uint64_t salt, size_t columns, float scale, float* out);
void normal_rows(size_t n, const uint64_t* key, uint64_t salt, size_t columns, float scale, float* out);

}  // namespace ps
