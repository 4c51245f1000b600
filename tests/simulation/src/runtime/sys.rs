//! Replaces functions of the C library in this program, so that the standard library and all other crates get simulated
//! time and seeded randomness. Also notes which files were synced.

use std::{
    arch::asm,
    cell::Cell,
    collections::BTreeSet,
    fs::Metadata,
    os::{fd::BorrowedFd, unix::fs::MetadataExt as _},
    slice,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use libc::{c_int, c_long, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use parking_lot::Mutex;

use super::{chance, time};

/// False in the process that only starts runs.
static IS_SIMULATED: AtomicBool = AtomicBool::new(false);

/// The device and the inode of each synced file. A tmpfs never uses an inode's number again.
static SYNCED: Mutex<BTreeSet<(u64, u64)>> = Mutex::new(BTreeSet::new());

thread_local! {
    /// Other threads keep the real monotonic clock, because they pass its values to the kernel as deadlines.
    static RUNS_HOSTS: Cell<bool> = const { Cell::new(false) };
}

/// Switches this process to simulated time and chance. The calling thread will run the hosts.
pub fn begin_simulation() {
    IS_SIMULATED.store(true, Ordering::Relaxed);
    RUNS_HOSTS.set(true);
}

pub fn was_synced(file: &Metadata) -> bool {
    SYNCED.lock().contains(&(file.dev(), file.ino()))
}

fn simulated_clock(clock: clockid_t) -> Option<Duration> {
    match clock {
        libc::CLOCK_REALTIME if IS_SIMULATED.load(Ordering::Relaxed) => Some(time::wall_clock()),
        // Code may subtract a few minutes from an instant.
        libc::CLOCK_MONOTONIC if RUNS_HOSTS.get() => Some(Duration::from_secs(3600) + time::now()),
        _ => None,
    }
}

/// # Safety
///
/// `value` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, value: *mut timespec) -> c_int {
    let Some(now) = simulated_clock(clock) else {
        let arguments = [clock.into(), value as c_long, 0, 0, 0, 0];
        // SAFETY: These are the caller's arguments.
        return unsafe { call_kernel(libc::SYS_clock_gettime, arguments) } as c_int;
    };

    let now = timespec {
        tv_sec: now.as_secs() as i64,
        tv_nsec: now.subsec_nanos().into(),
    };
    // SAFETY: The caller guarantees this.
    unsafe { value.write(now) };
    0
}

/// # Safety
///
/// `buffer` must be valid for writing `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    if !IS_SIMULATED.load(Ordering::Relaxed) {
        let arguments = [buffer as c_long, length as c_long, flags.into(), 0, 0, 0];
        // SAFETY: These are the caller's arguments.
        return unsafe { call_kernel(libc::SYS_getrandom, arguments) } as ssize_t;
    }

    // Libraries test for the function with a null pointer and no length.
    if length > 0 {
        // SAFETY: The caller guarantees that the bytes can be written. They are initialized before the slice exists.
        chance::fill(unsafe {
            buffer.write_bytes(0, length);
            slice::from_raw_parts_mut(buffer.cast(), length)
        });
    }
    length as ssize_t
}

/// Version 0.2 of the crate `getrandom` reaches the kernel through this function.
///
/// # Safety
///
/// The arguments must be valid for the system call `number`.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    first: c_long,
    second: c_long,
    third: c_long,
    fourth: c_long,
    fifth: c_long,
    sixth: c_long,
) -> c_long {
    if number == libc::SYS_getrandom {
        // SAFETY: These are the caller's arguments.
        let length = unsafe { getrandom(first as *mut c_void, second as size_t, third as c_uint) };
        return length as c_long;
    }
    // SAFETY: These are the caller's arguments.
    unsafe { call_kernel(number, [first, second, third, fourth, fifth, sixth]) }
}

/// # Safety
///
/// `file` must be open.
#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(file: c_int) -> c_int {
    // SAFETY: The caller guarantees this.
    let file = unsafe { BorrowedFd::borrow_raw(file) };
    match rustix::fs::fstat(file) {
        Ok(about) => {
            SYNCED.lock().insert((about.st_dev, about.st_ino));
            0
        }
        Err(error) => fail(error.raw_os_error()) as c_int,
    }
}

/// # Safety
///
/// `file` must be open.
#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(file: c_int) -> c_int {
    // SAFETY: The caller guarantees this.
    unsafe { fsync(file) }
}

/// Does what syscall(2) of the C library does.
///
/// # Safety
///
/// `arguments` must be valid for the system call `number`.
unsafe fn call_kernel(number: c_long, arguments: [c_long; 6]) -> c_long {
    let result: c_long;
    // SAFETY: This is the calling convention of Linux on x86-64. The caller answers for the effects.
    unsafe {
        asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") arguments[0],
            in("rsi") arguments[1],
            in("rdx") arguments[2],
            in("r10") arguments[3],
            in("r8") arguments[4],
            in("r9") arguments[5],
            lateout("rcx") _,
            lateout("r11") _,
            options(nostack),
        );
    }

    match result {
        -4095..0 => fail(-result as c_int),
        _ => result,
    }
}

fn fail(errno: c_int) -> c_long {
    // SAFETY: The C library returns the address of this thread's `errno`.
    unsafe { libc::__errno_location().write(errno) };
    -1
}

/// Gives this process its own mounts. They disappear when it ends.
pub fn unshare_mounts() -> rustix::io::Result<()> {
    // SAFETY: The table of file descriptors stays shared.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }
}
