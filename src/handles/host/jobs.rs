//! The threads of snapshot jobs. One that has given its replica's state back goes on at the lowest priority.

#![expect(clippy::disallowed_methods, reason = "driver: threads that wait for logs")]

use std::fmt;
use std::fs::File;
use std::io::{self, Seek as _};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use highwater_host::HostMail;
use highwater_host::snapshots::{RESPONSE_TIMEOUT, SnapshotJob, SnapshotLink, SnapshotLog, SnapshotWork};
use highwater_services::replica::SnapshotJobResult;
use highwater_services::snapshot::{self, SnapshotSave};
use highwater_shards::ids::ShardId;
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::Answers;
use highwater_shards::time::Instant;

use super::HostsShared;
use crate::handle_env::HandleEnv;
use crate::routes::LeaderRoutes;

pub(super) fn run(hosts: &HostsShared, SnapshotJob { work, partition, topic, results, .. }: SnapshotJob) {
    let report = |done| {
        results.push(done);
        (0..hosts.mail.len() as u16)
            .for_each(|shard| hosts.post(ShardId(shard), HostMail::JobProgress(partition)));
    };
    let env = Arc::clone(hosts.env().expect("there are jobs only once the node has booted"));
    let mut link = SnapshotPartitionLink {
        env,
        topic,
        index: partition.index.0,
        routes: None,
        channel: mpsc::channel(),
        last: 0,
    };
    let mut log = SnapshotLog::new(&mut link);
    match work {
        SnapshotWork::Save { save: request, is_urgent } => {
            save(request, is_urgent, &hosts.folder, log, report)
        }
        SnapshotWork::Load(load) => {
            report(SnapshotJobResult::Loaded(load.read(&mut log).map_err(|error| error.to_string())))
        }
        SnapshotWork::Free(state) => drop(state),
    }
}

/// Lets other threads run after each piece, unless callers wait for the state.
struct YieldingWriter<W> {
    out: W,
    is_urgent: bool,
}

impl<W: io::Write> io::Write for YieldingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_urgent {
            std::thread::yield_now();
        }
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn save(
    save: SnapshotSave,
    is_urgent: bool,
    folder: &Path,
    mut log: SnapshotLog<'_>,
    report: impl Fn(SnapshotJobResult),
) {
    let file = save.is_stored.then(|| temporary_file(folder));
    let (state, saved) = match &file {
        Some(Ok(file)) => save.write(&mut YieldingWriter { out: file, is_urgent }),
        _ => save.write(&mut YieldingWriter { out: io::sink(), is_urgent }),
    };
    report(SnapshotJobResult::Returned(state));
    // Not earlier: the replica may be elected and need its state, and only root could raise the priority again.
    if !is_urgent {
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), 19);
    }
    let stored = saved.and_then(|saved| match file {
        Some(file) => {
            let mut file = file?;
            file.rewind()?;
            snapshot::store(saved, &mut file, &mut log)
        }
        None => Ok(saved),
    });
    report(SnapshotJobResult::Saved(stored.map_err(|error| error.to_string())));
}

/// Returns a file without a name, which no crash leaves behind.
fn temporary_file(folder: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags};
    static LAST: AtomicU64 = AtomicU64::new(0);
    if let Ok(file) = rustix::fs::open(folder, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR) {
        return Ok(file.into());
    }
    let path = folder.join(format!("snapshot-{}.tmp", LAST.fetch_add(1, Ordering::Relaxed)));
    let file = crate::descriptors::wait_to_open(&path, |path| {
        File::options().read(true).write(true).create(true).truncate(true).open(path)
    })?;
    std::fs::remove_file(path).map(|()| file)
}

type TokenAnswer = (Token, Answer);

struct SnapshotAnswers(mpsc::Sender<TokenAnswer>);

impl Answers for SnapshotAnswers {
    fn on_answer(&self, token: Token, answer: Answer) {
        // The job may have been given up.
        let _ = self.0.send((token, answer));
    }

    fn on_end(&self) {}
}

/// One partition of a service's topic of snapshots, wherever its leader is.
struct SnapshotPartitionLink {
    env: Arc<HandleEnv>,
    topic: String,
    index: u32,
    routes: Option<LeaderRoutes>,
    channel: (mpsc::Sender<TokenAnswer>, mpsc::Receiver<TokenAnswer>),
    last: u64,
}

impl fmt::Display for SnapshotPartitionLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.topic, self.index)
    }
}

impl SnapshotLink for SnapshotPartitionLink {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn sleep(&mut self, time: Duration) -> bool {
        std::thread::sleep(time);
        !self.env.has_stopped()
    }

    fn run(&mut self, op: Op) -> Result<Answer, String> {
        let image = self.env.image();
        let topic = image.topic(&self.topic).ok_or("there is no such topic")?;
        let new_inbox = || Arc::new(SnapshotAnswers(self.channel.0.clone()));
        let routes = self.routes.get_or_insert_with(|| LeaderRoutes::new(topic, &self.env, new_inbox()));
        self.last += 1;
        if !routes.submit(self.index, Token(self.last), op).unwrap_or(false) {
            return Err("it has no leader".into());
        }
        let mut answers = std::iter::from_fn(|| self.channel.1.recv_timeout(RESPONSE_TIMEOUT).ok());
        let answer = answers.find(|(token, _)| token.0 == self.last).ok_or("its leader does not answer")?;
        Ok(answer.1)
    }
}
