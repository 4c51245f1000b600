//! Makes a guest write its cached data to its disk.

use std::io;

use bytes::BytesMut;
use guest::{
    channel::message::{Sandbox, request},
    sandbox::{Call, Frame, PayloadKind, What},
};

use super::{Contact, Guest};

/// Returns when the guest has confirmed that its data is written. The caller must limit the time.
pub async fn flush(guest: &Guest) -> io::Result<()> {
    if let Contact::Qemu(qemu) = guest.contact() {
        let synced = qemu.exec(&["sync".to_owned()], &[], &[]).await;
        return match synced.map_err(io::Error::other)?.code {
            Some(0) => Ok(()),
            _ => Err(io::Error::other("sync failed in the guest")),
        };
    }

    let call = Call {
        user: "root".to_owned(),
        what: What::Sync,
        confirms: false,
    };
    let mut buffer = BytesMut::new();
    Frame::json(PayloadKind::Message, &call)?.put(&mut buffer);
    let stream = guest
        .open(request::What::Sandbox(Sandbox {}))
        .map_err(io::Error::other)?;
    stream
        .send(0, buffer.split())
        .await
        .map_err(io::Error::other)?;
    while let Some(bytes) = stream.take(0).await.map_err(io::Error::other)? {
        buffer.extend_from_slice(&bytes);
        match Frame::take(&mut buffer)? {
            Some(Frame(PayloadKind::Message, _)) => return Ok(()),
            Some(_) => break,
            None => {}
        }
    }
    Err(io::Error::other("the guest's agent refused the request"))
}
