//! Replaces functions of the C library in this program, so that the standard library and all other crates get simulated
//! time and seeded randomness. Also notes when a runtime is idle, and which changes to files are durable.

use std::{
    arch::asm,
    ffi::{CStr, OsStr},
    io,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    slice,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use libc::{
    c_char, c_int, c_long, c_uint, c_void, clockid_t, epoll_event, size_t, ssize_t, timespec,
};

use super::{chance, durability, executor, time};

/// False in the process that only starts runs.
static IS_SIMULATED: AtomicBool = AtomicBool::new(false);

/// Switches this process to simulated time and chance.
pub fn begin_simulation() {
    IS_SIMULATED.store(true, Ordering::Relaxed);
}

fn simulated_clock(clock: clockid_t) -> Option<Duration> {
    match clock {
        _ if !IS_SIMULATED.load(Ordering::Relaxed) => None,
        libc::CLOCK_REALTIME => Some(time::wall_clock()),
        libc::CLOCK_MONOTONIC | libc::CLOCK_BOOTTIME => Some(time::FIRST_UPTIME + time::now()),
        _ => None,
    }
}

/// Never waits. Ends the turn of a runtime that would.
///
/// # Safety
///
/// `events` must be valid for writing `capacity` events.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut epoll_event,
    capacity: c_int,
    timeout_ms: c_int,
) -> c_int {
    let arguments = [epoll.into(), events as c_long, capacity.into(), 0, 0, 0];
    // SAFETY: These are the caller's arguments, except for the timeout.
    let ready = unsafe { call_kernel(libc::SYS_epoll_wait, arguments) } as c_int;

    if ready == 0 && timeout_ms != 0 {
        let timeout = u64::try_from(timeout_ms).map(Duration::from_millis);
        executor::end_turn(timeout.map_or(time::NEVER, |timeout| time::now() + timeout));
    }
    ready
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

/// Version 0.2 of the crate `getrandom` and the locks of the standard library reach the kernel through this function.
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

    // The kernel would compare a simulated deadline with its real clock.
    let has_deadline = number == libc::SYS_futex
        && second as c_int & libc::FUTEX_CMD_MASK == libc::FUTEX_WAIT_BITSET
        && fourth != 0;
    if has_deadline && IS_SIMULATED.load(Ordering::Relaxed) {
        return fail(libc::ETIMEDOUT);
    }

    // SAFETY: These are the caller's arguments.
    unsafe { call_kernel(number, [first, second, third, fourth, fifth, sixth]) }
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    executor::reach_system_call("fsync");
    status(durability::sync(Path::new(&format!(
        "/proc/self/fd/{file}"
    ))))
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    fsync(file)
}

/// # Safety
///
/// Both arguments must be C strings.
#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    executor::reach_system_call("rename");
    // SAFETY: The caller guarantees this.
    let (from, to) = unsafe { (CStr::from_ptr(from), CStr::from_ptr(to)) };
    status(durability::rename(as_path(from), as_path(to)))
}

/// # Safety
///
/// `path` must be a C string.
#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: The caller guarantees this.
    let path = unsafe { CStr::from_ptr(path) };
    status(durability::unlink(as_path(path)))
}

fn as_path(text: &CStr) -> &Path {
    Path::new(OsStr::from_bytes(text.to_bytes()))
}

fn status(result: io::Result<()>) -> c_int {
    match result {
        Ok(()) => 0,
        Err(error) => fail(error.raw_os_error().unwrap_or(libc::EIO)) as c_int,
    }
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
