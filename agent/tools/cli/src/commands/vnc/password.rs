//! Asks a viewer for a password ("VNC Authentication", RFC 6143). The VM's own server asks for none, because the API has
//! checked its caller.

use std::io;

use des::{
    Des,
    cipher::{BlockCipherEncrypt as _, KeyInit as _},
};
use ring::rand::{SystemRandom, generate};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// What the VM's server gets in place of the viewer's handshake. In this version, the server chooses the security.
pub const OWN_HANDSHAKE: &[u8] = b"RFB 003.003\n";
/// The length of that server's handshake: its version and its choice.
pub const SERVER_HANDSHAKE_BYTES: usize = 16;

const VNC_AUTHENTICATION: u8 = 2;
/// 64 characters that need no quotes in a shell or an address, and do not begin an option.
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_.";

/// The protocol uses only eight characters.
#[derive(Clone, Copy)]
pub struct Password([u8; 8]);

impl Password {
    pub fn generate() -> io::Result<Self> {
        Ok(Self(
            random()?.map(|byte| ALPHABET[usize::from(byte) % ALPHABET.len()]),
        ))
    }

    pub fn text(self) -> String {
        self.0.map(char::from).iter().collect()
    }

    /// Carries out the handshake with a viewer. Returns whether it knows the password.
    pub async fn check(self, viewer: &mut TcpStream) -> io::Result<bool> {
        viewer.write_all(b"RFB 003.008\n").await?;
        let mut version = [0; 12];
        viewer.read_exact(&mut version).await?;

        if matches!(&version, b"RFB 003.007\n" | b"RFB 003.008\n") {
            viewer.write_all(&[1, VNC_AUTHENTICATION]).await?;
            if viewer.read_u8().await? != VNC_AUTHENTICATION {
                return Ok(false);
            }
        } else {
            viewer.write_u32(VNC_AUTHENTICATION.into()).await?;
        }

        let challenge = random()?;
        viewer.write_all(&challenge).await?;
        // Each challenge is used once, so the time of the comparison reveals nothing of use.
        let is_right = viewer.read_u128().await?.to_be_bytes() == self.response(challenge);

        viewer.write_u32((!is_right).into()).await?;
        if !is_right && &version == b"RFB 003.008\n" {
            viewer.write_all(b"\0\0\0\x0ewrong password").await?;
        }
        Ok(is_right)
    }

    fn response(self, mut challenge: [u8; 16]) -> [u8; 16] {
        // All viewers reverse the bits, although the RFC does not say so.
        let cipher = Des::new(&self.0.map(u8::reverse_bits).into());
        for block in challenge.as_chunks_mut::<8>().0 {
            cipher.encrypt_block(block.into());
        }
        challenge
    }
}

fn random<const N: usize>() -> io::Result<[u8; N]>
where
    [u8; N]: ring::rand::RandomlyConstructable,
{
    let bytes = generate(&SystemRandom::new());
    Ok(bytes
        .map_err(|_| io::Error::other("this computer has no random numbers"))?
        .expose())
}
