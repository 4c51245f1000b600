//! Calls the server of a mirror in a VM. Its replies may be hostile.

use std::rc::Rc;

use bytes::{Buf as _, Bytes, BytesMut};
use client::{failure::Failure, forward, reach::Reach};
use proto::v1::{
    ForwardRequest, ForwardStart, forward_request::Part as In, forward_response::Part as Out,
};
use tree::{LENGTH, Reply, Request, mirror::SOCKET};

use crate::handle::garbled;

/// Limit for a reply, bytes. The base of 500,000 files fits.
const MAX_REPLY: usize = 128 << 20;
/// Bytes in one message, the limit of agents.
const PIECE: usize = 32 << 10;

#[derive(Clone)]
pub struct Link {
    pub reach: Rc<Reach>,
    pub vm: String,
}

impl Link {
    /// Each request is a call of its own, and travels with the call's start. So it takes one round trip, and no connection has
    /// to last through a command.
    pub async fn ask(&self, request: &Request) -> Result<Reply, Failure> {
        let request = Bytes::from(tree::encode(request)?);
        let mut pieces = request.chunks(PIECE).map(|piece| request.slice_ref(piece));
        let target = ForwardStart {
            vm: self.vm.clone(),
            host: SOCKET.to_owned(),
            ..ForwardStart::default()
        };
        let (requests, mut answers) = forward::open(&self.reach, &target, pieces.next()).await?;
        for piece in pieces {
            let part = Some(In::Data(piece));
            // If the call has ended, its answers carry the reason.
            let _ended = requests.send(ForwardRequest { part }).await;
        }

        let mut reply = BytesMut::new();
        while reply.len() < LENGTH || reply.len() - LENGTH < (&reply[..]).get_u32_le() as usize {
            match answers.message().await?.ok_or_else(garbled)?.part {
                Some(Out::Data(bytes)) if reply.len() < MAX_REPLY => {
                    reply.extend_from_slice(&bytes)
                }
                Some(Out::Data(_) | Out::End(_)) => return Err(garbled()),
                _ => {}
            }
        }
        match tree::decode(&reply[LENGTH..]).map_err(|_| garbled())? {
            Reply::Failed(problem) => Err(Failure::refused(
                format!("in {}: {problem:.1000}", self.vm),
                "",
            )),
            reply => Ok(reply),
        }
    }
}
