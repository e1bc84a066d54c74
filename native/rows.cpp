#include "rows.h"

#include <sys/mman.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <cstring>
#include <new>

namespace ps {

namespace {

constexpr size_t FIRST_CHUNK = 256;  // rows
constexpr uint32_t SLOTS_MIN = 64, SLOTS_MAX = 40960;
constexpr size_t PREFETCH = 16;  // in keys
constexpr size_t HUGE_PAGE = size_t(2) << 20;

uint64_t mix(uint64_t x) {
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9u;
    x = (x ^ x >> 27) * 0x94D049BB133111EBu;
    return x ^ x >> 31;
}

// Returns the first slot to probe. The key is hashed again, because a client may send poorly distributed keys.
size_t home_slot(uint64_t key, uint32_t slots) { return ((key * 0x9E3779B97F4A7C15u >> 32) * slots) >> 32; }

// Sets each element to `level(z) * scale`, where z is a 64-bit hash of the key, salt and column.
template <typename Level>
void fill(size_t n, const uint64_t* key, uint64_t salt, size_t columns, float scale, float* out, Level level) {
    for (size_t i = 0; i < n; ++i) {
        const uint64_t base = mix(key[i] ^ salt);
        for (size_t j = 0; j < columns; ++j)
            out[i * columns + j] = float(level(mix(base + (j + 1) * 0x9E3779B97F4A7C15u))) * scale;
    }
}

}  // namespace

Rows::Location Rows::locate(uint32_t number) {
    const uint64_t from_first = uint64_t(number) + FIRST_CHUNK;
    const size_t chunk = size_t(63 - __builtin_clzll(from_first)) - size_t(__builtin_ctzll(FIRST_CHUNK));
    return {chunk, size_t(from_first) - (FIRST_CHUNK << chunk), FIRST_CHUNK << chunk};
}

void Rows::Release::operator()(float* memory) const {
    if (bytes) munmap(memory, bytes);
    else std::free(memory);
}

// Large allocations use 2 MiB huge pages, which are committed on first write.
Rows::Memory Rows::zeros(size_t floats) {
    const size_t bytes = std::max<size_t>(floats * sizeof(float), 1);
    if (bytes < 2 * HUGE_PAGE) {
        void* memory = std::calloc(bytes, 1);
        if (!memory) throw std::bad_alloc();
        return Memory(static_cast<float*>(memory));
    }
    const size_t rounded = (bytes + HUGE_PAGE - 1) / HUGE_PAGE * HUGE_PAGE, capacity = rounded + HUGE_PAGE;
    void* memory = mmap(nullptr, capacity, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (memory == MAP_FAILED) throw std::bad_alloc();
    char* begin = static_cast<char*>(memory);
    const size_t before = (HUGE_PAGE - uintptr_t(begin) % HUGE_PAGE) % HUGE_PAGE, after = capacity - before - rounded;
    if (before) munmap(begin, before);
    if (after) munmap(begin + before + rounded, after);
    madvise(begin + before, rounded, MADV_HUGEPAGE);
    return Memory(reinterpret_cast<float*>(begin + before), Release{rounded});
}

Rows::Rows(std::vector<size_t> widths, unsigned bits)
    : widths_(std::move(widths)), bits_(bits), segments_(1), directory_(1, 0) {
    for (size_t width : widths_) {
        offsets_.push_back(width_);
        width_ += width;
    }
    is_interleaved_ = width_ == widths_.size() * widths_[0];
    resize(segments_[0], SLOTS_MIN);
}

size_t Rows::bytes() const {
    size_t slots = 0;
    for (const Segment& segment : segments_) slots += segment.slots;
    return slots * sizeof(Entry) + directory_.size() * 4 + size_ * width_ * sizeof(float);
}

size_t Rows::directory_index(uint64_t key) const { return (key << bits_) >> 1 >> (63 - depth_); }

// Returns the key's slot, or the empty slot where it would be inserted (linear probing).
Rows::Entry* Rows::slot_of(const Segment& segment, uint64_t key) {
    size_t pos = home_slot(key, segment.slots);
    for (;; pos = pos + 1 == segment.slots ? 0 : pos + 1) {
        Entry& entry = segment.entry[pos];
        if (!entry.number || entry.key == key) return &entry;
    }
}

void Rows::put(Segment& segment, const Entry& entry) {
    *slot_of(segment, entry.key) = entry;
    ++segment.used;
}

void Rows::resize(Segment& segment, uint32_t slots) {
    Segment resized;
    resized.entry.reset(new Entry[slots]());
    resized.slots = slots;
    resized.depth = segment.depth;
    for (size_t pos = 0; pos < segment.slots; ++pos)
        if (segment.entry[pos].number) put(resized, segment.entry[pos]);
    segment = std::move(resized);
}

void Rows::split(uint32_t id) {
    const unsigned depth = segments_[id].depth;
    const uint32_t other = uint32_t(segments_.size());
    if (depth == depth_) {
        std::vector<uint32_t> doubled(2 * directory_.size());
        for (size_t pos = 0; pos < doubled.size(); ++pos) doubled[pos] = directory_[pos / 2];
        directory_ = std::move(doubled);
        ++depth_;
    }
    Segment half[2];
    const Segment& old = segments_[id];  // left intact until both halves are built, in case allocation fails
    for (Segment& segment : half) {
        segment.depth = depth + 1;
        resize(segment, std::max(SLOTS_MIN, old.used / 10 * 9));
    }
    for (size_t pos = 0; pos < old.slots; ++pos) {
        const Entry& entry = old.entry[pos];
        if (!entry.number) continue;
        Segment& segment = half[entry.key << bits_ << depth >> 63];
        if (segment.used * 10 >= segment.slots * 7) resize(segment, segment.slots + segment.slots / 4);
        put(segment, entry);
    }
    segments_.push_back(std::move(half[1]));
    segments_[id] = std::move(half[0]);
    const size_t bit = size_t(1) << (depth_ - depth - 1);
    for (size_t pos = 0; pos < directory_.size(); ++pos)
        if (directory_[pos] == id && pos & bit) directory_[pos] = other;
}

// Must be inlined; otherwise the compiler removes the call as having no effect.
inline __attribute__((always_inline)) void Rows::prefetch(uint64_t key) const {
    const Segment& segment = segment_of(key);
    __builtin_prefetch(&segment.entry[home_slot(key, segment.slots)]);
}

size_t Rows::read(size_t n, const uint64_t* key, float* out, uint32_t* missing) const {
    constexpr size_t BATCH = 1024;
    const size_t width = widths_[0];
    size_t absent = 0;
    const float* from[BATCH + PREFETCH] = {};
    for (size_t i = 0; i < std::min(n, PREFETCH); ++i) prefetch(key[i]);
    for (size_t begin = 0; begin < n; begin += BATCH) {
        const size_t count = std::min(BATCH, n - begin);
        for (size_t i = 0; i < count; ++i) {
            const size_t pos = begin + i;
            if (pos + PREFETCH < n) prefetch(key[pos + PREFETCH]);
            const uint32_t found = slot_of(segment_of(key[pos]), key[pos])->number;
            const bool is_present = found && !(found & WAITING);
            from[i] = is_present ? row(0, locate(found - 1)) : nullptr;
            if (!is_present) missing[absent++] = uint32_t(pos);
        }
        for (size_t i = 0; i < count; ++i) {
            if (const float* next = from[i + PREFETCH])
                for (size_t pos = 0; pos < width; pos += 16) __builtin_prefetch(next + pos);
            if (from[i]) std::memcpy(out + (begin + i) * width, from[i], width * sizeof(float));
        }
    }
    return absent;
}

size_t Rows::open(size_t n, const uint64_t* key, uint32_t stamp, uint32_t admit, uint32_t* number, uint32_t* created) {
    size_t created_count = 0;
    for (size_t i = 0; i < std::min(n, PREFETCH); ++i) prefetch(key[i]);
    for (size_t i = 0; i < n; ++i) {
        if (i + PREFETCH < n) prefetch(key[i + PREFETCH]);
        Entry* found = slot_of(segment_of(key[i]), key[i]);
        Entry& entry = found->number ? *found : entry_for(key[i]);
        entry.stamp = stamp;
        if (entry.number && !(entry.number & WAITING)) {
            number[i] = entry.number - 1;
            continue;
        }
        const uint32_t count = (entry.number & ~WAITING) + 1;
        waiting_ -= count > 1;
        if (count < admit) {
            number[i] = NONE;
            entry.number = WAITING | count;
            ++waiting_;
        } else {
            number[i] = allocate_row();
            entry.number = number[i] + 1;
            created[created_count++] = uint32_t(i);
        }
    }
    return created_count;
}

Rows::Entry& Rows::entry_for(uint64_t key) {
    uint32_t id = directory_[directory_index(key)];
    while (segments_[id].used * 10 >= segments_[id].slots * 7) {
        const uint32_t slots = segments_[id].slots, grown = slots + std::max(slots / 4, SLOTS_MIN);
        // Uniform keys fill segments evenly. Skewed keys could split one segment endlessly, so it grows instead.
        const bool is_balanced = size_t(1) << segments_[id].depth <= 8 * (size_ + waiting_) / SLOTS_MAX + 8;
        if (slots < SLOTS_MAX) resize(segments_[id], std::min(SLOTS_MAX, grown));
        else if (is_balanced) split(id);
        else resize(segments_[id], grown);
        id = directory_[directory_index(key)];
    }
    Entry& entry = *slot_of(segments_[id], key);
    if (!entry.number) {
        entry.key = key;
        ++segments_[id].used;
    }
    return entry;
}

uint32_t Rows::allocate_row() {
    if (!free_.empty()) {
        const uint32_t number = free_.back();
        free_.pop_back();
        for (size_t array = 0; array < widths_.size(); ++array)
            std::fill_n(row(array, locate(number)), widths_[array], 0.0f);
        return number;
    }
    if (size_ >= WAITING - 1) throw std::bad_alloc();
    const uint32_t number = uint32_t(size_);
    const Location loc = locate(number);
    if (loc.chunk == chunks_.size()) chunks_.push_back(zeros(loc.rows * width_));
    ++size_;
    return number;
}

void Rows::look(size_t n, const uint64_t* key, uint32_t* number, uint32_t* stamp) const {
    for (size_t i = 0; i < std::min(n, PREFETCH); ++i) prefetch(key[i]);
    for (size_t i = 0; i < n; ++i) {
        if (i + PREFETCH < n) prefetch(key[i + PREFETCH]);
        const Entry& entry = *slot_of(segment_of(key[i]), key[i]);
        number[i] = entry.number & WAITING ? entry.number : entry.number - 1;
        stamp[i] = entry.stamp;
    }
}

void Rows::drop(size_t n, const uint64_t* key) {
    for (size_t i = 0; i < n; ++i) {
        Segment& segment = segments_[directory_[directory_index(key[i])]];
        size_t hole = size_t(slot_of(segment, key[i]) - segment.entry.get());
        const uint32_t number = segment.entry[hole].number;
        if (!number) continue;
        if (number & WAITING) --waiting_;
        else free_.push_back(number - 1);
        --segment.used;
        // Backward-shift deletion: move later entries into the hole unless that puts them before their home slot.
        for (size_t pos = hole;;) {
            pos = pos + 1 == segment.slots ? 0 : pos + 1;
            const Entry& entry = segment.entry[pos];
            if (!entry.number) break;
            const size_t from = home_slot(entry.key, segment.slots);
            const bool stays = hole < pos ? hole < from && from <= pos : hole < from || from <= pos;
            if (stays) continue;
            segment.entry[hole] = entry;
            hole = pos;
        }
        segment.entry[hole] = Entry{};
    }
}

size_t Rows::entries(uint64_t first, uint64_t last, size_t capacity, uint64_t* key, uint32_t* number,
                     uint32_t* stamp) const {
    size_t found = 0;
    const size_t end = directory_index(last);
    for (size_t pos = directory_index(first); pos <= end; ++pos) {
        const Segment& segment = segments_[directory_[pos]];
        for (size_t slot = 0; slot < segment.slots; ++slot) {
            const Entry& entry = segment.entry[slot];
            if (!entry.number || entry.key < first || entry.key > last) continue;
            if (found < capacity) {
                key[found] = entry.key;
                number[found] = entry.number & WAITING ? entry.number : entry.number - 1;
                stamp[found] = entry.stamp;
            }
            ++found;
        }
        pos |= (size_t(1) << (depth_ - segment.depth)) - 1;  // skip other directory entries for this segment
    }
    return found;
}

void Rows::restore(size_t n, const uint64_t* key, const uint32_t* stamp, uint32_t* number) {
    for (size_t i = 0; i < n; ++i) {
        Entry& entry = entry_for(key[i]);
        if (entry.number) continue;  // duplicate key
        entry.stamp = stamp[i];
        if (number[i] & WAITING) {
            entry.number = number[i];
            ++waiting_;
        } else {
            number[i] = allocate_row();
            entry.number = number[i] + 1;
        }
    }
}

float* Rows::row(size_t array, const Location& loc) const {
    const size_t pos = is_interleaved_ ? loc.row * width_ + offsets_[array]
                                : offsets_[array] * loc.rows + loc.row * widths_[array];
    return chunks_[loc.chunk].get() + pos;
}

// Calls `step(i, location)` for each row, prefetching the first `arrays` arrays of upcoming rows.
template <typename Step>
bool Rows::each_row(size_t n, const uint32_t* number, size_t arrays, Step step) const {
    for (size_t i = 0; i < n; ++i) {
        if (i + PREFETCH < n && number[i + PREFETCH] < size_) {
            const Location next = locate(number[i + PREFETCH]);
            for (size_t array = 0; array < arrays; ++array) {
                const float* begin = row(array, next);
                for (size_t pos = 0; pos < widths_[array]; pos += 16) __builtin_prefetch(begin + pos);
            }
        }
        if (number[i] < size_) step(i, locate(number[i]));
        else if (number[i] != NONE) return false;
    }
    return true;
}

bool Rows::gather(size_t array, size_t n, const uint32_t* number, float* out) const {
    const size_t width = widths_[array];
    return each_row(n, number, array ? 0 : 1, [&](size_t i, const Location& loc) {
        std::memcpy(out + i * width, row(array, loc), width * sizeof(float));
    });
}

bool Rows::scatter(size_t array, size_t n, const uint32_t* number, const float* from) {
    const size_t width = widths_[array];
    return each_row(n, number, array ? 0 : 1, [&](size_t i, const Location& loc) {
        std::memcpy(row(array, loc), from + i * width, width * sizeof(float));
    });
}

bool Rows::add(size_t n, const uint32_t* number, const float* grad, const Elementwise<float>& kernels) {
    const size_t width = widths_[0];
    return each_row(n, number, 1, [&](size_t i, const Location& loc) {
        float* w = row(0, loc);
        kernels.add(width, w, grad + i * width, w);
    });
}

bool Rows::sgd(size_t n, const uint32_t* number, const float* grad, float lr, const Elementwise<float>& kernels) {
    const size_t width = widths_[0];
    return each_row(n, number, 1, [&](size_t i, const Location& loc) {
        float* w = row(0, loc);
        kernels.sgd(width, w, grad + i * width, w, lr, 0);
    });
}

bool Rows::adagrad(size_t n, const uint32_t* number, const float* grad, float lr, float eps,
                   const Elementwise<float>& kernels) {
    const size_t width = widths_[0];
    if (widths_[1] == width && width > 1) return each_row(n, number, 2, [&](size_t i, const Location& loc) {
        float* w = row(0, loc);
        kernels.adagrad(width, w, grad + i * width, row(1, loc), w, lr, 0, eps);
    });
    return each_row(n, number, 2, [&](size_t i, const Location& loc) {
        const float* g = grad + i * width;
        float *w = row(0, loc), *square = row(1, loc);
        double sum = 0;
        for (size_t j = 0; j < width; ++j) sum += double(g[j]) * double(g[j]);
        *square += float(sum / double(width));
        const float root = std::sqrt(*square) + eps;
        for (size_t j = 0; j < width; ++j) w[j] -= g[j] * lr / root;
    });
}

KeysFault keys_fault(size_t n, const uint64_t* key, uint64_t first, uint64_t last) {
    for (size_t i = 1; i < n; ++i)
        if (key[i] <= key[i - 1]) return KeysFault::order;
    return n && (key[0] < first || key[n - 1] > last) ? KeysFault::range : KeysFault::none;
}

size_t group_keys(size_t n, const uint64_t* key, uint64_t* unique, uint32_t* position) {
    struct Pair {
        uint64_t key;
        uint32_t index;
    };
    // Bucket sort: partition by the leading bits into buckets of about eight keys, then sort each bucket.
    unsigned bits = 1;
    while (bits < 14 && n >> bits > 15) ++bits;
    const size_t buckets = size_t(1) << bits;
    std::vector<uint32_t> end(buckets + 1);
    for (size_t i = 0; i < n; ++i) ++end[(key[i] >> (64 - bits)) + 1];
    for (size_t bucket = 0; bucket < buckets; ++bucket) end[bucket + 1] += end[bucket];
    std::unique_ptr<Pair[]> pair(new Pair[n]);
    for (size_t i = 0; i < n; ++i) pair[end[key[i] >> (64 - bits)]++] = {key[i], uint32_t(i)};
    for (size_t bucket = 0, begin = 0; bucket < buckets; begin = end[bucket++])
        std::sort(pair.get() + begin, pair.get() + end[bucket],
                  [](const Pair& left, const Pair& right) { return left.key < right.key; });
    size_t found = 0;
    for (size_t i = 0; i < n; ++i) {
        if (!i || pair[i].key != pair[i - 1].key) unique[found++] = pair[i].key;
        position[pair[i].index] = uint32_t(found - 1);
    }
    return found;
}

bool sum_rows(size_t n, size_t columns, const uint32_t* position, const float* row, size_t rows, float* out) {
    for (size_t i = 0; i < n; ++i) {
        if (position[i] >= rows) return false;
        if (i + PREFETCH < n && position[i + PREFETCH] < rows)
            __builtin_prefetch(out + position[i + PREFETCH] * columns, 1);
        float* to = out + position[i] * columns;
        const float* from = row + i * columns;
        for (size_t j = 0; j < columns; ++j) to[j] = to[j] + from[j];
    }
    return true;
}

void uniform_rows(size_t n, const uint64_t* key, uint64_t salt, size_t columns, float scale, float* out) {
    fill(n, key, salt, columns, scale, out, [](uint64_t z) { return int32_t(z >> 40) - (1 << 23); });
}

void normal_rows(size_t n, const uint64_t* key, uint64_t salt, size_t columns, float scale, float* out) {
    fill(n, key, salt, columns, scale, out, [](uint64_t z) {
        return int32_t((z & 0xffff) + (z >> 16 & 0xffff) + (z >> 32 & 0xffff) + (z >> 48)) - 131070;
    });
}

}  // namespace ps
