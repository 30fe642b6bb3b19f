// Writes the streams of a patch, whose format `../patch.rs` defines. This is C because `build.rs`
// can then optimise it in a user's debug build too.

#include <stddef.h>
#include <stdint.h>
#include <string.h>

// The format: these must agree with `../patch.rs`.
enum { COPY = 252, KNOWN_CHANGE, NEW_CHANGE, JUMP };
enum { LEVEL_BITS = 13, LEVELS = 2 };
static const uint32_t LEVEL_SHIFTS[LEVELS] = {10, 17};

enum {
    INDEX_BITS = 17,
    // Two places are compared over this many bytes.
    SAMPLE_BYTES = 128,
    // A jump takes several bytes, so another place must be this much more alike.
    JUMP_GAIN_BYTES = 8,
    // The base is left if fewer bytes of a sample are equal, and taken up again above the second
    // number. Above the third, no better place is sought.
    LEAVE_BYTES = 32,
    RESUME_BYTES = 64,
    CONTENT_BYTES = 103,
};

typedef struct {
    uint32_t key, change;
} Slot;

typedef struct {
    // Positions in the base, by the hash of their 8 bytes.
    uint32_t index[1 << INDEX_BITS];
    Slot levels[LEVELS][1 << LEVEL_BITS];
    uint32_t known[256];
} Tables;

typedef struct {
    uint8_t *start;
    size_t length;
} Stream;

typedef struct {
    const uint8_t *chunk, *base;
    int64_t chunk_bytes, base_bytes, stride;
    Tables *tables;
    uint8_t *steps, *operands, *literals;
    // The chunk is written up to `done`. Its byte `at` is compared with the base's `at + shift`.
    int64_t done, shift;
    uint32_t last_change;
} Encoder;

static inline uint32_t read32(const uint8_t *at) {
    return at[0] | at[1] << 8 | at[2] << 16 | (uint32_t)at[3] << 24;
}

static inline uint64_t read64(const uint8_t *at) {
    return read32(at) | (uint64_t)read32(at + 4) << 32;
}

static inline int64_t min(int64_t a, int64_t b) {
    return a < b ? a : b;
}

static inline uint32_t hash(uint32_t word, int bits) {
    return word * 0x9E3779B1u >> (32 - bits);
}

static inline uint32_t *index_slot(const Encoder *e, const uint8_t *at) {
    return &e->tables->index[read64(at) * 0x9E3779B185EBCA87u >> (64 - INDEX_BITS)];
}

// How many bytes both the chunk and the base have from `at` on.
static inline int64_t room(const Encoder *e, int64_t at, int64_t shift) {
    return at + shift < 0 ? 0 : min(e->chunk_bytes - at, e->base_bytes - at - shift);
}

static inline int64_t equal_run(const Encoder *e, int64_t at) {
    int64_t length = 0, limit = room(e, at, e->shift);
    if (limit <= 0) return 0;
    const uint8_t *new = e->chunk + at, *old = e->base + (at + e->shift);
    for (; length + 8 <= limit; length += 8) {
        uint64_t difference = read64(new + length) ^ read64(old + length);
        if (difference) return length + __builtin_ctzll(difference) / 8;
    }
    while (length < limit && new[length] == old[length]) length++;
    return length;
}

// Counts the equal bytes of a sample.
static inline int likeness(const Encoder *e, int64_t at, int64_t shift) {
    if (room(e, at, shift) < SAMPLE_BYTES) return 0;
    const uint8_t *new = e->chunk + at, *old = e->base + (at + shift);
    uint8_t equal = 0;
    for (int i = 0; i < SAMPLE_BYTES; i++) equal += new[i] == old[i];
    return equal;
}

// Looks for a shift under which the sample at `at` has more than `best` equal bytes. The index has
// only one position in each stride, so a whole stride of neighbours is looked up.
static int find_shift(const Encoder *e, int64_t at, int best, int64_t *shift) {
    int is_found = 0;
    for (int64_t probe = at; probe < min(at + e->stride, e->chunk_bytes - 8); probe++) {
        int64_t source = *index_slot(e, e->chunk + probe);
        if (!source || read64(e->base + source) != read64(e->chunk + probe)) continue;
        int equal = likeness(e, at, source - probe);
        if (equal > best) best = equal, *shift = source - probe, is_found = 1;
    }
    return is_found;
}

static inline uint32_t predict(const Encoder *e, uint32_t old) {
    for (int level = 0; level < LEVELS; level++) {
        uint32_t key = old >> LEVEL_SHIFTS[level];
        Slot slot = e->tables->levels[level][hash(key, LEVEL_BITS)];
        if (slot.key == key && slot.change) return slot.change;
    }
    return e->last_change;
}

static inline void write_number(Encoder *e, uint32_t number) {
    for (; number >= 128; number >>= 7) *e->operands++ = number | 128;
    *e->operands++ = number;
}

static inline void write_signed(Encoder *e, uint32_t number) {
    write_number(e, number << 1 ^ -(number >> 31));
}

// Copies up to `at`, and changes the word there.
static inline void write_change(Encoder *e, int64_t at, uint32_t old, uint32_t change) {
    int64_t gap = at - e->done;
    for (; gap >= COPY; gap -= COPY) *e->steps++ = COPY;
    *e->steps++ = gap;
    e->done = at + 4;
    for (int level = 0; level < LEVELS; level++) {
        uint32_t key = old >> LEVEL_SHIFTS[level];
        e->tables->levels[level][hash(key, LEVEL_BITS)] = (Slot){key, change};
    }
    e->last_change = change;
}

// Overrides the prediction for the next word.
static void write_correction(Encoder *e, uint32_t change) {
    uint32_t slot = hash(change, 8);
    if (e->tables->known[slot] == change) {
        *e->steps++ = KNOWN_CHANGE;
        *e->operands++ = slot;
    } else {
        *e->steps++ = NEW_CHANGE;
        write_signed(e, change - e->last_change);
        e->tables->known[slot] = change;
    }
}

// Copies up to `at`, takes the bytes up to `resume` as they are, and goes on under `shift`.
static void write_jump(Encoder *e, int64_t at, int64_t resume, int64_t shift) {
    *e->steps++ = JUMP;
    write_number(e, at - e->done);
    write_number(e, resume - at);
    write_signed(e, shift - e->shift);
    memcpy(e->literals, e->chunk + at, resume - at);
    e->literals += resume - at;
    e->done = resume;
    e->shift = shift;
}

// Finds where the chunk resembles the base again. The longer that takes, the more is skipped, so
// that an unrelated base costs almost nothing.
static void jump_over_new_bytes(Encoder *e, int64_t from) {
    int64_t last = e->chunk_bytes - SAMPLE_BYTES;
    for (int64_t at = from; at <= last; at += e->stride + (at - from) / 16) {
        int64_t shift = e->shift;
        int equal = likeness(e, at, shift);
        int is_alike = equal > RESUME_BYTES;
        if (!find_shift(e, at, is_alike ? equal : RESUME_BYTES, &shift) && !is_alike) continue;
        while (e->chunk[at] != e->base[at + shift]) at++;
        while (at > from && at + shift > 0 && e->chunk[at - 1] == e->base[at - 1 + shift]) at--;
        write_jump(e, from, at, shift);
        return;
    }
    write_jump(e, from, e->chunk_bytes, e->shift);
}

const size_t allhands_patch_table_bytes = sizeof(Tables);

// `tables` must be zeroed. Each stream needs room for `chunk_bytes + chunk_bytes / COPY + 64`.
void allhands_patch_encode(const uint8_t *chunk, size_t chunk_bytes, const uint8_t *base,
                           size_t base_bytes, Tables *tables, Stream streams[3]) {
    int64_t stride = (base_bytes >> INDEX_BITS) | 1;
    Encoder encoder = {chunk, base, chunk_bytes, base_bytes, stride, tables,
                       streams[0].start, streams[1].start, streams[2].start, 0, 0, 0};
    Encoder *e = &encoder;
    for (int64_t at = 0; at + 8 <= e->base_bytes; at += stride) *index_slot(e, base + at) = at;

    while (e->done < e->chunk_bytes) {
        // This bounds the streams: a round writes at most 16 bytes to each, apart from `COPY`.
        if ((e->steps - streams[0].start) + (e->operands - streams[1].start) > e->chunk_bytes) {
            write_jump(e, e->done, e->chunk_bytes, e->shift);
            break;
        }
        int64_t at = e->done + equal_run(e, e->done);
        if (room(e, at, e->shift) < 4) {
            jump_over_new_bytes(e, at);
            continue;
        }
        uint32_t old = read32(base + (at + e->shift)), change = read32(chunk + at) - old;
        if (change != predict(e, old)) {
            int equal = likeness(e, at, e->shift);
            int64_t shift;
            if (equal < LEAVE_BYTES) {
                jump_over_new_bytes(e, at);
                continue;
            }
            if (equal <= CONTENT_BYTES && find_shift(e, at, equal + JUMP_GAIN_BYTES, &shift)) {
                write_jump(e, at, at, shift);
                continue;
            }
            write_correction(e, change);
        }
        write_change(e, at, old, change);
    }
    streams[0].length = e->steps - streams[0].start;
    streams[1].length = e->operands - streams[1].start;
    streams[2].length = e->literals - streams[2].start;
}
