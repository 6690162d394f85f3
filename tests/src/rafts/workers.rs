//! Runs a node's disk operations as simulated tasks. Each operation takes effect atomically, after a random delay.

use std::any::Any;
use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use highwater::raft::host::{BlockingJob, LogWriter, Workers};
use tokio::time::sleep;

use super::disk::{RaftSimDisk, SkippedSyncs};
use super::saboteur::RaftSabotage;
use crate::rng::Rng;

pub struct SimDiskWorkers {
    pub disk: RaftSimDisk,
    pub rng: Rc<RefCell<Rng>>,
    /// Usual latency of the disk.
    pub usual: Range<Duration>,
    pub sabotage: Option<RaftSabotage>,
}

impl SimDiskWorkers {
    fn pause(&self) -> Duration {
        self.rng.borrow_mut().tailed(&self.usual)
    }
}

impl Workers for SimDiskWorkers {
    fn start_log(&self, mut writer: LogWriter) -> io::Result<Box<dyn Any>> {
        let slow =
            Self { disk: self.disk.clone(), rng: Rc::clone(&self.rng), usual: self.usual.clone(), ..*self };
        tokio::task::spawn_local(async move {
            let folder = slow.sabotage == Some(RaftSabotage::NoFolderSync);
            while writer.next().await {
                sleep(slow.pause()).await;
                let contents = writer.contents();
                let files = match slow.sabotage {
                    Some(RaftSabotage::VoteBeforeSync) => contents.votes > 0,
                    Some(RaftSabotage::AppendBeforeSync) => contents.entries > 0 && contents.votes == 0,
                    _ => false,
                };
                slow.disk.set_lies(SkippedSyncs { files, folder });
                while let Some(pause) = writer.write() {
                    sleep(pause).await;
                }
                slow.disk.set_lies(SkippedSyncs { files: false, folder });
            }
            writer.end();
        });
        Ok(Box::new(()))
    }

    fn run(&self, work: BlockingJob) {
        let pause = self.pause();
        tokio::task::spawn_local(async move {
            sleep(pause).await;
            work();
        });
    }
}
