//! System calls of the agent that have no safe wrapper: entropy, priorities, clock, network cards, users.
//! All unsafe code of the agent is in this file and in `runner::spawn`.

use std::{
    fs::File,
    io::{self, Write as _},
    net::{Ipv4Addr, SocketAddr, ToSocketAddrs as _},
    os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd},
    process::Command,
    sync::{
        OnceLock,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use std::os::unix::process::CommandExt as _;

use rustix::{
    fs::{FileType, Gid, Mode, OFlags, Uid, fchown, fstat, open},
    stdio::{stderr, stdin, stdout},
    thread::{set_thread_gid, set_thread_groups, set_thread_uid},
};
use tokio::io::{Interest, unix::AsyncFd};

/// `RNDADDENTROPY`, see random(4).
const ADD_ENTROPY: libc::c_ulong = 0x4008_5203;
/// `RNDRESEEDCRNG`, see random(4).
const RESEED: libc::c_ulong = 0x5207;
/// `EXT4_IOC_RESIZE_FS`.
const RESIZE_EXT4: libc::c_ulong = 0x4008_6610;
/// `XFS_IOC_FSGEOMETRY_V1`.
const XFS_GEOMETRY: libc::c_ulong = 0x8070_5864;
/// `XFS_IOC_FSGROWFSDATA`.
const RESIZE_XFS: libc::c_ulong = 0x4010_586e;
/// `BTRFS_IOC_RESIZE`.
const RESIZE_BTRFS: libc::c_ulong = 0x5000_9403;
/// Maximum number of bytes that [`add_entropy`] accepts.
pub const MAX_ENTROPY: usize = 256;

#[repr(C)]
struct PoolInfo {
    entropy_count: libc::c_int,
    size: libc::c_int,
    bytes: [u8; MAX_ENTROPY],
}

/// Adds random bytes to the kernel's entropy pool, credits them as entropy, and reseeds the
/// kernel's random number generator. `random` is the open device `/dev/urandom`.
///
/// # Errors
/// Fails if there are more than [`MAX_ENTROPY`] bytes or the kernel refuses them.
pub fn add_entropy(random: &File, bytes: &[u8]) -> io::Result<()> {
    let mut info = PoolInfo {
        entropy_count: 8 * bytes.len() as libc::c_int,
        size: bytes.len() as libc::c_int,
        bytes: [0; MAX_ENTROPY],
    };
    info.bytes
        .get_mut(..bytes.len())
        .ok_or(io::ErrorKind::InvalidInput)?
        .copy_from_slice(bytes);
    // SAFETY: RNDADDENTROPY reads a struct rand_pool_info. PoolInfo has the same layout and
    // contains `size` bytes.
    check(unsafe { libc::ioctl(random.as_raw_fd(), ADD_ENTROPY as _, &raw const info) })?;
    // SAFETY: RNDRESEEDCRNG takes no argument.
    check(unsafe { libc::ioctl(random.as_raw_fd(), RESEED as _) })?;
    Ok(())
}

/// Grows a mounted ext4 file system to `blocks` of its blocks.
///
/// # Errors
/// Fails if the kernel refuses the new size. The file system cannot be made smaller.
pub fn resize_ext4(root: &File, blocks: u64) -> io::Result<()> {
    // SAFETY: EXT4_IOC_RESIZE_FS reads a 64-bit number.
    check(unsafe { libc::ioctl(root.as_raw_fd(), RESIZE_EXT4 as _, &raw const blocks) })?;
    Ok(())
}

/// `struct xfs_fsop_geom_v1`.
#[repr(C)]
#[derive(Default)]
struct XfsGeometry {
    before: [u32; 7],
    inode_percent: u32,
    blocks: u64,
    after: [u64; 9],
}

/// `struct xfs_growfs_data`.
#[repr(C)]
struct XfsGrowth {
    blocks: u64,
    inode_percent: u32,
}

/// Grows a mounted XFS file system to `blocks` of its blocks, if it is smaller.
///
/// # Errors
/// Fails if the kernel refuses the new size.
pub fn resize_xfs(root: &File, blocks: u64) -> io::Result<()> {
    let mut now = XfsGeometry::default();
    // SAFETY: XFS_IOC_FSGEOMETRY_V1 writes 112 bytes, which is the size of XfsGeometry.
    check(unsafe { libc::ioctl(root.as_raw_fd(), XFS_GEOMETRY as _, &raw mut now) })?;
    if blocks > now.blocks {
        let growth = XfsGrowth {
            blocks,
            inode_percent: now.inode_percent,
        };
        // SAFETY: XFS_IOC_FSGROWFSDATA reads a struct xfs_growfs_data.
        check(unsafe { libc::ioctl(root.as_raw_fd(), RESIZE_XFS as _, &raw const growth) })?;
    }
    Ok(())
}

/// Grows a mounted btrfs file system to the size of its first device.
///
/// # Errors
/// Fails if the kernel refuses the new size.
pub fn resize_btrfs(root: &File) -> io::Result<()> {
    // A struct btrfs_ioctl_vol_args: an unused descriptor of eight bytes, then the size as text.
    let mut arguments = [0_u8; 4096];
    arguments[8..11].copy_from_slice(b"max");
    // SAFETY: BTRFS_IOC_RESIZE reads 4096 bytes.
    check(unsafe { libc::ioctl(root.as_raw_fd(), RESIZE_BTRFS as _, arguments.as_ptr()) })?;
    Ok(())
}

/// Changes the clock by `by_ns` nanoseconds. Unlike setting an absolute time, the result does not
/// depend on delays of the calling process.
///
/// # Errors
/// Returns an error if the kernel refuses the change.
pub fn shift_clock(by_ns: i64) -> io::Result<()> {
    // SAFETY: a struct timex contains only numbers, and with `modes` 0 none of them has an effect.
    let mut change: libc::timex = unsafe { std::mem::zeroed() };
    change.modes = libc::ADJ_SETOFFSET;
    // Use microseconds. The flag for nanoseconds would also change the unit for all other programs
    // that adjust the clock.
    let by_us = by_ns / 1000;
    change.time.tv_sec = by_us.div_euclid(1_000_000);
    change.time.tv_usec = by_us.rem_euclid(1_000_000);
    // SAFETY: adjtimex reads and writes one struct timex. It returns the clock's state, or a
    // negative number on failure.
    check(unsafe { libc::adjtimex(&raw mut change) })?;
    Ok(())
}

/// A network card.
#[derive(Debug)]
pub struct Card {
    socket: OwnedFd,
    name: [libc::c_char; libc::IFNAMSIZ],
}

impl Card {
    /// Prepares access to the card with this name. Does not check whether the card exists.
    ///
    /// # Errors
    /// Fails if the name is too long or no socket can be created.
    pub fn named(name: &str) -> io::Result<Self> {
        // SAFETY: socket accesses no memory, and the result is checked.
        let socket = check(unsafe {
            libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0)
        })?;
        let mut field = [0; libc::IFNAMSIZ];
        if name.len() >= field.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        for (to, from) in field.iter_mut().zip(name.bytes()) {
            *to = from as libc::c_char;
        }
        Ok(Self {
            // SAFETY: the descriptor was just created and has no other owner.
            socket: unsafe { OwnedFd::from_raw_fd(socket) },
            name: field,
        })
    }

    fn request(&self) -> libc::ifreq {
        // SAFETY: a struct ifreq contains only numbers and arrays of numbers, for which zero is
        // valid.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        request.ifr_name = self.name;
        request
    }

    fn call(&self, what: libc::c_ulong, request: &mut libc::ifreq) -> io::Result<()> {
        // SAFETY: all operations that are passed to this function take a struct ifreq.
        check(unsafe { libc::ioctl(self.socket.as_raw_fd(), what as _, &raw mut *request) })?;
        Ok(())
    }

    /// Returns the MAC address.
    ///
    /// # Errors
    /// Returns an error if the card does not exist.
    pub fn mac(&self) -> io::Result<[u8; 6]> {
        let mut request = self.request();
        self.call(libc::SIOCGIFHWADDR, &mut request)?;
        // SAFETY: SIOCGIFHWADDR fills this member.
        let data = unsafe { request.ifr_ifru.ifru_hwaddr }.sa_data;
        Ok(std::array::from_fn(|i| data[i] as u8))
    }

    /// Sets the MAC address.
    ///
    /// # Errors
    /// Returns an error if the card does not exist or does not accept the address.
    pub fn set_mac(&self, mac: [u8; 6]) -> io::Result<()> {
        let mut request = self.request();
        let mut data = [0; 14];
        for (to, from) in data.iter_mut().zip(mac) {
            *to = from as libc::c_char;
        }
        request.ifr_ifru.ifru_hwaddr = libc::sockaddr {
            sa_family: libc::ARPHRD_ETHER,
            sa_data: data,
        };
        self.call(libc::SIOCSIFHWADDR, &mut request)
    }

    /// Returns the IPv4 address, if one is set.
    ///
    /// # Errors
    /// Returns an error if the card does not exist.
    pub fn address(&self) -> io::Result<Option<Ipv4Addr>> {
        let mut request = self.request();
        match self.call(libc::SIOCGIFADDR, &mut request) {
            Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => return Ok(None),
            other => other?,
        }
        // SAFETY: SIOCGIFADDR fills this member with a sockaddr_in.
        let data = unsafe { request.ifr_ifru.ifru_addr }.sa_data;
        Ok(Some(Ipv4Addr::new(
            data[2] as u8,
            data[3] as u8,
            data[4] as u8,
            data[5] as u8,
        )))
    }

    /// Sets the IPv4 address and the prefix length in bits.
    ///
    /// # Errors
    /// Returns an error if the card does not exist or does not accept the address.
    pub fn set_address(&self, address: Ipv4Addr, prefix: u32) -> io::Result<()> {
        let mut request = self.request();
        request.ifr_ifru.ifru_addr = internet(address);
        self.call(libc::SIOCSIFADDR, &mut request)?;
        let mask = u32::MAX
            .checked_shl(32u32.saturating_sub(prefix))
            .unwrap_or_default();
        let mut request = self.request();
        request.ifr_ifru.ifru_netmask = internet(Ipv4Addr::from_bits(mask));
        self.call(libc::SIOCSIFNETMASK, &mut request)
    }

    /// Sets the length of the longest IP packet. Fails with `InvalidInput` if that is too long for the card.
    pub fn set_mtu(&self, bytes: u16) -> io::Result<()> {
        let mut request = self.request();
        request.ifr_ifru.ifru_mtu = bytes.into();
        self.call(libc::SIOCSIFMTU, &mut request)
    }

    /// Activates the card.
    ///
    /// # Errors
    /// Returns an error if the card does not exist or cannot be activated.
    pub fn up(&self) -> io::Result<()> {
        let mut request = self.request();
        self.call(libc::SIOCGIFFLAGS, &mut request)?;
        // SAFETY: SIOCGIFFLAGS fills this member.
        let flags = unsafe { request.ifr_ifru.ifru_flags };
        request.ifr_ifru.ifru_flags = flags | (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
        self.call(libc::SIOCSIFFLAGS, &mut request)
    }

    /// Sets the default gateway. Does nothing if this route already exists.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses the route.
    pub fn set_gateway(&self, gateway: Ipv4Addr) -> io::Result<()> {
        // SAFETY: a struct rtentry contains only numbers and pointers, for which zero is valid.
        let mut route: libc::rtentry = unsafe { std::mem::zeroed() };
        route.rt_dst = internet(Ipv4Addr::UNSPECIFIED);
        route.rt_genmask = internet(Ipv4Addr::UNSPECIFIED);
        route.rt_gateway = internet(gateway);
        route.rt_flags = libc::RTF_UP | libc::RTF_GATEWAY;
        // SAFETY: SIOCADDRT takes a struct rtentry.
        match check(unsafe {
            libc::ioctl(
                self.socket.as_raw_fd(),
                libc::SIOCADDRT as _,
                &raw const route,
            )
        }) {
            Err(error) if error.raw_os_error() == Some(libc::EEXIST) => Ok(()),
            other => other.map(|_| ()),
        }
    }
}

/// Converts an IPv4 address to a `sockaddr_in`: two bytes for the port, then the four bytes of the
/// address.
fn internet(address: Ipv4Addr) -> libc::sockaddr {
    let mut data = [0; 14];
    for (to, from) in data[2..].iter_mut().zip(address.octets()) {
        *to = from as libc::c_char;
    }
    libc::sockaddr {
        sa_family: libc::AF_INET as libc::sa_family_t,
        sa_data: data,
    }
}

/// Registers a file descriptor with the runtime, which then reports when the descriptor is ready.
///
/// # Errors
/// Returns an error if the runtime cannot watch the descriptor.
pub fn watch(fd: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an OwnedFd returns the same descriptor during its whole lifetime, and nothing takes
    // it out of the AsyncFd.
    Ok(unsafe { AsyncFd::register_with_interest(fd, interest) }?)
}

/// Gives a thread the lowest real-time priority, or takes it away. The thread's children never inherit it.
pub fn set_real_time(thread: rustix::thread::Pid, is_real_time: bool) -> io::Result<()> {
    let policy = if is_real_time {
        libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK
    } else {
        libc::SCHED_OTHER
    };
    let parameter = libc::sched_param {
        sched_priority: is_real_time.into(),
    };
    // SAFETY: the call only reads its parameter.
    check(unsafe { libc::sched_setscheduler(thread.as_raw_pid(), policy, &raw const parameter) })?;
    Ok(())
}

/// Lets the kernel kill a program when memory is short, which it may not do to the agent.
pub fn as_ordinary_process(command: &mut Command) {
    // SAFETY: the function only makes system calls.
    unsafe {
        command.pre_exec(|| {
            drop_oom_protection();
            Ok(())
        });
    }
}

/// Lets the kernel kill the calling process when memory is short. Allocates no memory.
pub fn drop_oom_protection() {
    // Without /proc, the agent has no protection either.
    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    if let Ok(score) = open(c"/proc/self/oom_score_adj", flags, Mode::empty()) {
        let _unchanged = rustix::io::write(score, b"0");
    }
}

/// The user and the groups of a process.
#[derive(Debug)]
pub struct Credentials {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

impl Credentials {
    /// Invalid ids are refused by the kernel, in [`Self::assume`].
    pub fn new(uid: u32, gid: u32, groups: &[u32]) -> Self {
        Self {
            uid: Uid::from_raw_unchecked(uid),
            gid: Gid::from_raw_unchecked(gid),
            groups: groups
                .iter()
                .copied()
                .map(Gid::from_raw_unchecked)
                .collect(),
        }
    }

    /// Changes the calling thread, which is about to execute a program. The user gets the program's pipes, so that it
    /// can open them as `/dev/stdout` and the like. Allocates no memory.
    pub fn assume(&self) -> rustix::io::Result<()> {
        for stream in [stdin(), stdout(), stderr()] {
            if FileType::from_raw_mode(fstat(stream)?.st_mode) == FileType::Fifo {
                fchown(stream, Some(self.uid), Some(self.gid))?;
            }
        }

        self.apply_to_thread()
    }

    /// Changes only the calling thread, for good. libc's functions would also try to change the agent's other threads.
    pub fn apply_to_thread(&self) -> rustix::io::Result<()> {
        set_thread_groups(&self.groups)?;
        set_thread_gid(self.gid)?;
        set_thread_uid(self.uid)
    }
}

/// Looks a host up in `/etc/hosts` and in the DNS. Blocks.
pub fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    unsafe extern "C" {
        fn __nss_configure_lookup(
            database: *const libc::c_char,
            services: *const libc::c_char,
        ) -> libc::c_int;
    }
    static CONFIGURED: OnceLock<bool> = OnceLock::new();

    // These two services are part of glibc. For others in nsswitch.conf, it would load the guest's libraries into this
    // statically linked program.
    // SAFETY: both strings are static, and no lookup runs before the call has returned.
    let is_configured = CONFIGURED.get_or_init(
        || unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) } == 0,
    );
    if !is_configured {
        return Err(io::Error::other("cannot set up the resolver"));
    }
    Ok((host, port).to_socket_addrs()?.collect())
}

/// Runs a program as another user.
pub fn with_user(command: &mut Command, credentials: Credentials) {
    // `Command::uid` and `Command::gid` are not used: they take effect before this closure runs,
    // and the program could then no longer set its groups.
    // SAFETY: `assume` only makes system calls, with memory that was allocated before the fork.
    unsafe { command.pre_exec(move || Ok(credentials.assume()?)) };
}

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

/// Writes to a file of `/sys` whose handler gives up only for a signal, and sends one after `timeout`.
pub fn write_until(path: &str, content: &[u8], timeout: Duration) -> io::Result<()> {
    extern "C" fn interrupt(_signal: libc::c_int) {}

    let mut file = File::options().write(true).open(path)?;
    // SAFETY: zeros are a valid `sigaction`, and its handler does nothing. The agent has no other use for SIGURG.
    let writer = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = interrupt as extern "C" fn(libc::c_int) as usize;
        libc::sigaction(libc::SIGURG, &raw const action, std::ptr::null_mut());
        libc::pthread_self()
    };

    thread::scope(|scope| {
        let (_writing, written) = mpsc::channel::<()>();
        thread::Builder::new().spawn_scoped(scope, move || {
            while written.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                // SAFETY: the scope keeps the writing thread alive.
                unsafe { libc::pthread_kill(writer, libc::SIGURG) };
            }
        })?;

        // `write_all` would repeat an interrupted call.
        match file.write(content) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                Err(io::ErrorKind::TimedOut.into())
            }
            result => result.map(drop),
        }
    })
}

/// `struct file_handle` of the type `FILEID_INO32_GEN`.
#[repr(C)]
struct InodeHandle {
    bytes: u32,
    kind: i32,
    number: u32,
    /// 0 matches any.
    generation: u32,
}

/// Opens an inode of the ext4 file system that has `mount`, as with `O_PATH`.
pub fn open_inode(mount: &File, number: u32) -> io::Result<File> {
    let handle = InodeHandle {
        bytes: 8,
        kind: 1,
        number,
        generation: 0,
    };
    let flags = libc::O_PATH | libc::O_CLOEXEC;
    // SAFETY: the kernel only reads `handle`, which has the length that it states.
    let opened = unsafe {
        libc::syscall(
            libc::SYS_open_by_handle_at,
            mount.as_raw_fd(),
            &raw const handle,
            flags,
        )
    };
    if opened < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { File::from_raw_fd(opened as i32) })
}

/// Sends SIGSTOP to all processes but this one and process 1.
pub fn stop_all_processes() {
    // SAFETY: the call takes no pointers. It fails only if there is no other process.
    unsafe { libc::kill(-1, libc::SIGSTOP) };
}

/// Stops a thread until the calling one ends.
pub fn stop_as_debugger(thread: rustix::process::Pid) -> io::Result<()> {
    for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
        let none = std::ptr::null_mut::<libc::c_void>();
        // SAFETY: these requests use no memory of this process.
        if unsafe { libc::ptrace(request, thread.as_raw_nonzero().get(), none, none) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}
