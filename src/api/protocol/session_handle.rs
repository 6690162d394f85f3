//! Sends to a connection from any thread.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, TryAcquireError, mpsc};

use super::session::{Session, disconnected};
use crate::handle::{Error, ErrorKind, Pending, Result};

/// What a frame costs on its way between threads, beside its bytes.
const FRAME_OVERHEAD_BYTES: usize = 64;

/// A handle to a connection for other cores and threads; see [`Session::handle`]. One thread's frames keep their order.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SessionHandle {
    frames: mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
    room_bytes: usize,
    disconnect: Arc<Notify>,
}

impl SessionHandle {
    /// Returns the handle, and the task of the session that serves it.
    pub(super) fn new(session: Session) -> (Self, impl Future<Output = ()>) {
        let (frames, mut queue) = mpsc::unbounded_channel();
        let room_bytes = session.shared.core.limits.unsent_bytes.clamp(1, u32::MAX as usize);
        let (room, disconnect) = (Arc::new(Semaphore::new(room_bytes)), Arc::new(Notify::new()));
        let handle = Self { frames, room, room_bytes, disconnect: Arc::clone(&disconnect) };
        let task = async move {
            let forward = async {
                while let Some((frame, _permit)) = queue.recv().await
                    && session.room().await.is_ok()
                {
                    session.send_shared(&[], &frame);
                }
            };
            tokio::select! {
                biased;
                () = disconnect.notified() => session.disconnect(),
                () = forward => {}
            }
        };
        (handle, task)
    }

    fn cost(&self, frame: &Bytes) -> u32 {
        (frame.len() + FRAME_OVERHEAD_BYTES).min(self.room_bytes) as u32
    }

    /// Sends a frame if there is room.
    ///
    /// # Errors
    /// `Overloaded` if there is none, and `Disconnected` if the client is gone.
    pub fn try_send(&self, frame: Bytes) -> Result<()> {
        match Arc::clone(&self.room).try_acquire_many_owned(self.cost(&frame)) {
            Ok(permit) => self.frames.send((frame, permit)).map_err(|_| disconnected()),
            Err(TryAcquireError::NoPermits) if !self.is_closed() => {
                Err(Error::new(ErrorKind::Overloaded, "the client has not read the earlier frames yet"))
            }
            Err(_) => Err(disconnected()),
        }
    }

    /// Sends a frame as soon as there is room. Fails as `Disconnected` if the client is gone.
    pub fn send(&self, frame: Bytes) -> Pending<()> {
        let (permit, frames) =
            (Arc::clone(&self.room).acquire_many_owned(self.cost(&frame)), self.frames.clone());
        Pending::begun(async move {
            let permit = permit.await.map_err(|_| disconnected())?;
            frames.send((frame, permit)).map_err(|_| disconnected())
        })
    }

    /// See [`Session::disconnect`].
    pub fn disconnect(&self) {
        self.disconnect.notify_one();
    }

    /// Whether the client is gone.
    pub fn is_closed(&self) -> bool {
        self.frames.is_closed()
    }

    /// Resolves when the client is gone.
    pub async fn closed(&self) {
        self.frames.closed().await;
    }
}
