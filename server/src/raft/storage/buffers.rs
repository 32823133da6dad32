//! Allocates large buffers that are used for a short time.

/// Maximum size that is reserved before the data arrives.
const SET_ASIDE_MAX: u64 = 1 << 30;

/// Smaller buffers need no special treatment.
const SMALL: u64 = 128 << 10;

/// glibc's malloc always maps allocations of this size separately, and returns them to the system
/// at once. After it has freed smaller ones, it keeps memory of that size permanently (mallopt(3),
/// M_MMAP_THRESHOLD).
const MAPPED_FROM: usize = (32 << 20) + 1;

/// The capacity to reserve for this number of bytes. The unused part takes address space, but no
/// memory.
pub(crate) fn room_for(bytes: u64) -> usize {
    let needed = usize::try_from(bytes.min(SET_ASIDE_MAX)).unwrap_or_default();
    if bytes < SMALL {
        needed
    } else {
        needed.max(MAPPED_FROM)
    }
}
