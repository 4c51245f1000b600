//! Answers the requests of one client. Every request of a guest passes through here, and is hostile.

use std::{io, sync::Arc, time::Instant};

use guest::volume::{
    Create, FileId, Hello, Lock, LockKind, Operation, ROOT, Rename, Reply, Request, SWAP_SUFFIX,
    Time,
};
use rustix::io::Errno;

use crate::{
    control::Identity,
    disk::beneath::{Name, errno, if_present},
    files::{
        content,
        inode::{Access, Inode},
        listing::Lister,
        names::{self, Position},
        orphans::Urgency,
        search::find,
    },
    sessions::{locks::LockRequest, registry::Session, replies::Replies},
    volume::Volume,
};

#[derive(Default)]
pub struct Response {
    pub reply: Reply,
    pub data: Vec<u8>,
    /// The reply must wait until another client's lease has ended.
    pub not_before: Option<Instant>,
}

pub struct Connection<'a> {
    volume: &'a Volume,
    session: Arc<Session>,
    /// `None` for a call of the API, which repeats nothing.
    replies: Option<Replies>,
    is_read_only: bool,
    lister: Lister,
}

impl<'a> Connection<'a> {
    /// Begins or continues a session. Waits for the end of the session's previous connection.
    pub fn start(
        volume: &'a Volume,
        identity: &Identity,
        is_read_only: bool,
        hello: Hello,
    ) -> io::Result<Self> {
        let (session, replies) = match identity {
            Identity::Api => (volume.sessions.begin_call()?, None),
            Identity::Vm(vm) => {
                let resumed = volume.sessions.resume(vm, hello)?;
                if let Some(replaced) = resumed.replaced {
                    volume.clean_up_after(&[replaced])?;
                }
                (resumed.session, Some(resumed.replies))
            }
        };
        Ok(Self {
            volume,
            session,
            replies,
            is_read_only,
            lister: Lister::default(),
        })
    }

    pub fn epoch(&self) -> u64 {
        self.session.holder.epoch
    }

    pub fn answer(&mut self, request: &Request, data: &[u8]) -> Response {
        let response = match &request.operation {
            None => Err(Errno::NOSYS.into()),
            Some(operation) if self.is_fenced(operation) => Err(Errno::IO.into()),
            Some(operation) if !operation.is_change() => Ok(self.attempt(request, operation, data)),
            Some(_) if self.is_read_only => Err(Errno::ROFS.into()),
            Some(operation) => self.change_once(request, operation, data),
        };
        response.unwrap_or_else(|error| Response {
            reply: failure(request, errno(&error)),
            ..Response::default()
        })
    }

    /// A node that is cut off from the cluster may still reach a shared folder, after others have ended its VMs' locks.
    fn is_fenced(&self, operation: &Operation) -> bool {
        self.volume.tree.roots.is_shared
            && (operation.is_change() || matches!(operation, Operation::Lock(_)))
            && self
                .replies
                .as_ref()
                .is_some_and(|replies| !replies.exists())
    }

    fn change_once(
        &mut self,
        request: &Request,
        operation: &Operation,
        data: &[u8],
    ) -> io::Result<Response> {
        if let Some(replies) = &mut self.replies {
            if let Some(reply) = replies.get(request.id)? {
                return self.repeat(operation, reply);
            }
            // This reply stays if the server is killed before it knows the outcome.
            if !is_idempotent(operation) {
                replies.put(&failure(request, Errno::IO))?;
            }
        }

        let tree = &self.volume.tree;
        let mut response = self.attempt(request, operation, data);
        if response.reply.errno == libc::ENOSPC && !tree.is_host_folder() {
            self.volume.reclaim(Urgency::Now)?;
            response = self.attempt(request, operation, data);
        }
        if response.reply.errno == libc::ENOSPC {
            response.reply.is_disk_full = !tree.ledger.has_disk_for(data.len() as u64)?;
        }

        if let Some(replies) = &mut self.replies {
            replies.put(&response.reply)?;
        }
        Ok(response)
    }

    fn repeat(&self, operation: &Operation, reply: Reply) -> io::Result<Response> {
        if let (Operation::Create(Create { opens: true, .. }), Some(created)) =
            (operation, reply.attributes)
            && let Some(inode) = if_present(find(&self.volume.tree, created.id, Access::Inspect))?
        {
            self.keep_open(inode)?;
        }
        Ok(Response {
            reply,
            ..Response::default()
        })
    }

    fn attempt(&mut self, request: &Request, operation: &Operation, data: &[u8]) -> Response {
        let mut response = Response::default();
        response.reply.id = request.id;
        if let Err(error) = self.execute(request, operation, data, &mut response) {
            response.reply = Reply {
                is_moved: response.reply.is_moved,
                ..failure(request, errno(&error))
            };
        }
        response
    }

    fn execute(
        &mut self,
        request: &Request,
        operation: &Operation,
        data: &[u8],
        response: &mut Response,
    ) -> io::Result<()> {
        let Volume {
            tree,
            sessions,
            locks,
            ..
        } = self.volume;
        let is_moved = !request.path.is_empty() && !tree.leads_to(&request.path, request.file)?;
        response.reply.is_moved = is_moved;
        let open = |access| find(tree, request.file, access);
        let describe = |inode: &Inode| Some(tree.inodes.attributes(inode));
        let time = request.time;

        let reply = &mut response.reply;
        match operation {
            Operation::Hello(_) => return Err(Errno::PROTO.into()),
            Operation::Lookup(name) => {
                let mut folder = open(Access::Inspect)?;
                reply.attributes = describe(&names::lookup(tree, &mut folder, Name::new(name)?)?);
            }
            Operation::GetAttributes(()) => {
                reply.attributes = describe(&self.inspect(request.file, is_moved)?)
            }
            Operation::SetAttributes(change) => {
                let mut inode = open(if change.size.is_some() {
                    Access::Write
                } else {
                    Access::Inspect
                })?;
                content::set_attributes(tree, &mut inode, change, time)?;
                reply.attributes = describe(&inode);
            }
            Operation::Adopt(owner) => {
                let mut top = find(tree, ROOT, Access::Inspect)?;
                content::adopt(tree, &mut top, *owner)?;
                reply.attributes = describe(&top);
            }
            Operation::Create(create) => {
                self.create(open(Access::Inspect)?, create, time, response)?
            }
            Operation::Link(link) => {
                let mut folder = open(Access::Inspect)?;
                reply.attributes = describe(&names::link(
                    tree,
                    &mut folder,
                    Name::new(&link.name)?,
                    link.source,
                )?);
                folder.date(None, time);
                reply.folder = describe(&folder);
                response.not_before = self.revoke_lease(folder.id);
            }
            Operation::Unlink(name) | Operation::RemoveFolder(name) => {
                let mut folder = open(Access::Inspect)?;
                let is_folder = matches!(operation, Operation::RemoveFolder(_));
                names::remove(tree, &mut folder, Name::new(name)?, is_folder)?;
                folder.date(None, time);
                reply.folder = describe(&folder);
            }
            Operation::Rename(rename) => {
                self.rename(open(Access::Inspect)?, rename, time)?;
                response.not_before = self.revoke_lease(rename.new_folder);
            }
            Operation::ReadLink(()) => response.data = content::read_link(&open(Access::Inspect)?)?,
            Operation::List(list) => {
                (reply.entries, reply.is_last) =
                    self.lister
                        .next_part(tree, &open(Access::Read)?, &list.after)?;
            }
            Operation::Open(()) => {
                let inode = self.inspect(request.file, is_moved)?;
                reply.attributes = describe(&inode);
                self.keep_open(inode)?;
                reply.is_open_elsewhere = request.asks_for_others
                    && sessions.is_open_elsewhere(&self.session, request.file)?;
            }
            Operation::Close(()) => self.session.open.lock().close(request.file),
            Operation::Read(read) => response.data = content::read(&open(Access::Read)?, *read)?,
            Operation::Write(write) => {
                let mut inode = open(Access::Write)?;
                content::write(
                    tree,
                    &mut inode,
                    write.offset,
                    data,
                    &request.expected_pages,
                )?;
                inode.date(None, time);
                reply.attributes = describe(&inode);
            }
            Operation::Allocate(allocate) => {
                let mut inode = open(Access::Write)?;
                content::allocate(tree, &mut inode, *allocate)?;
                inode.date(None, time);
                reply.attributes = describe(&inode);
            }
            Operation::Sync(()) => content::sync(tree, &open(Access::Read)?)?,
            Operation::GetSpace(()) => reply.space = Some(tree.ledger.space(self.volume.used()?)?),
            Operation::Lock(lock) => {
                reply.attributes = self.lock(request.file, lock)?.as_ref().and_then(describe)
            }
            Operation::TestLock(lock) => {
                let lock = LockRequest::new(&self.session.holder, request.file, lock)?;
                reply.conflict = locks.test(tree, sessions, &lock)?;
            }
        }
        Ok(())
    }

    /// Host programs replace files all the time. That needs no search: after `ESTALE`, the guest looks its path up again.
    fn inspect(&self, file: FileId, is_moved: bool) -> io::Result<Inode> {
        let tree = &self.volume.tree;
        if is_moved && tree.is_host_folder() && !self.session.open.lock().contains(file) {
            return Ok(tree
                .open_known(file, Access::Inspect)?
                .ok_or(Errno::STALE)?);
        }
        find(tree, file, Access::Inspect)
    }

    fn keep_open(&self, inode: Inode) -> io::Result<()> {
        let tree = &self.volume.tree;
        let mut open = self.session.open.lock();
        if !open.contains(inode.id) {
            open.check_room(tree.is_host_folder())?;
        }
        open.open(inode.id, tree.anchor(inode));
        Ok(())
    }

    fn create(
        &self,
        mut folder: Inode,
        create: &Create,
        time: Option<Time>,
        response: &mut Response,
    ) -> io::Result<()> {
        let tree = &self.volume.tree;
        if create.opens {
            self.session.open.lock().check_room(tree.is_host_folder())?;
        }

        // Locked first, so that the lease of a new folder exists before another client can revoke it.
        let mut leases = self.volume.leases.lock();
        let mut inode = names::create(tree, &mut folder, create)?;
        if inode.is_folder() && tree.is_exclusive() && self.replies.is_some() {
            leases.add(inode.id, self.epoch());
        }
        response.not_before = leases.revoke(folder.id, self.epoch());
        response.reply.is_leased = leases.renew(folder.id, self.epoch());
        drop(leases);

        inode.date(time, time);
        folder.date(None, time);
        response.reply.attributes = Some(tree.inodes.attributes(&inode));
        response.reply.folder = Some(tree.inodes.attributes(&folder));
        if create.opens {
            self.keep_open(inode)?;
        }
        Ok(())
    }

    fn revoke_lease(&self, folder: FileId) -> Option<Instant> {
        self.volume.leases.lock().revoke(folder, self.epoch())
    }

    fn rename(&self, folder: Inode, rename: &Rename, time: Option<Time>) -> io::Result<()> {
        let tree = &self.volume.tree;
        let mut folders = vec![folder.id, rename.new_folder];
        folders.dedup();

        let old = Position {
            folder,
            name: Name::new(&rename.name)?,
        };
        let new = Position {
            folder: find(tree, rename.new_folder, Access::Inspect)?,
            name: Name::new(&rename.new_name)?,
        };
        if rename.name.ends_with(SWAP_SUFFIX.as_bytes())
            && let Some(victim) = if_present(tree.lookup(&new.folder, new.name))?
            && self.volume.sessions.open_files()?.contains(&victim.id)
        {
            return Err(Errno::BUSY.into());
        }
        names::rename(tree, old, new, rename.flags)?;

        for id in folders {
            if let Ok(Some(mut folder)) = tree.open_known(id, Access::Inspect) {
                folder.date(None, time);
            }
        }
        Ok(())
    }

    /// Returns the file, if it still exists: the lock of a deleted folder must be released too.
    fn lock(&self, file: FileId, lock: &Lock) -> io::Result<Option<Inode>> {
        let Volume {
            tree,
            sessions,
            locks,
            ..
        } = self.volume;
        if self.is_read_only && !lock.is_flock && lock.kind() == LockKind::Exclusive {
            return Err(Errno::ROFS.into());
        }

        let mut inode = match lock.kind() {
            LockKind::Unlock => tree.open_known(file, Access::Inspect)?,
            LockKind::Shared | LockKind::Exclusive => Some(find(tree, file, Access::Read)?),
        };
        locks.set(
            tree,
            sessions,
            &LockRequest::new(&self.session.holder, file, lock)?,
        )?;

        // The previous holder may have written since the file was opened.
        inode.iter_mut().try_for_each(Inode::refresh)?;
        Ok(inode)
    }

    fn finish(&self) -> io::Result<()> {
        let holder = &self.session.holder;
        if holder.name.is_none() {
            return self.volume.clean_up_after(std::slice::from_ref(holder));
        }

        self.volume.sessions.publish(&self.session)?;
        self.session.open.lock().disconnect();
        // All but the anchors is on disk now.
        if !self.volume.tree.is_host_folder() {
            self.volume.sessions.unload(holder);
        }
        Ok(())
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        // Open files are published again each second, and the locks of ended calls are dropped when they are in the way.
        let _repaired_later = self.finish();
    }
}

pub(crate) fn failure(request: &Request, errno: Errno) -> Reply {
    Reply {
        id: request.id,
        errno: errno.raw_os_error(),
        ..Reply::default()
    }
}

fn is_idempotent(operation: &Operation) -> bool {
    match operation {
        Operation::Write(write) => write.offset.is_some(),
        Operation::SetAttributes(_) | Operation::Allocate(_) | Operation::Adopt(_) => true,
        _ => false,
    }
}
