//! The job history of a program that runs without a cluster. It is one file in the user's cache
//! directory. While the program runs, it also serves queries on a Unix socket.
//!
//! The file uses the same [frames](allhands_store::frames) as a coordinator's history, and is
//! locked while the program runs. The file's name contains the job number that users see; inside
//! this process the job is always job 0. A separate thread writes the file, so tasks never wait for
//! the disk.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allhands_common::codec;
use allhands_common::id::JobId;
use allhands_common::net::host_port::history_directory;
use allhands_common::net::spawn::spawn_local;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::history::{Details, Summary};
use allhands_common::wire::report::{Exit, Report};
use allhands_server::{Recorder, Requester, ServerHandle};
use allhands_store::frames::{self, DETAILS, INTERIM_SUMMARY, REPORT, SOCKET, SUMMARY};
use allhands_variables::ALLHANDS_HISTORY;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// How many programs' histories are kept, besides those of programs that still run.
const HISTORY_FILES_MAX: usize = 100;

/// The maximum size of one program's detailed records, which is enough for some 40,000 task
/// attempts.
const DETAILS_BYTES_MAX: usize = 4 << 20;

/// The maximum number of records that wait to be written. Further records are dropped.
const QUEUED_RECORDS_MAX: usize = 256;

/// The minimum interval between two interim summaries. The interval grows as the program runs, so
/// that a long run writes few summaries.
const SUMMARY_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// How long an exiting program waits for its history to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

const REQUEST_BYTES_MAX: u64 = 64 << 10;

const OWN_JOB: JobId = JobId(0);

#[derive(Debug)]
enum Record {
    Summary(Summary),
    /// A provisional summary, which is used if the program is killed.
    InterimSummary(Summary),
    Report(Report),
    Details(Details),
    /// Stops the writer thread. Dropping the sender signals that all earlier records are written.
    End(#[expect(dead_code, reason = "its drop is the message")] oneshot::Sender<()>),
}

/// A handle on the thread that writes the history.
#[derive(Debug, Clone)]
pub(super) struct History(SyncSender<Record>);

impl History {
    /// Starts the writer thread. Returns `None` if the user has disabled the history, or if the
    /// thread cannot be started.
    pub(super) fn start(socket: PathBuf) -> Option<Self> {
        if std::env::var_os(ALLHANDS_HISTORY).is_some_and(|value| value == "0") {
            return None;
        }
        let directory = history_directory();
        let (records, received) = mpsc::sync_channel(QUEUED_RECORDS_MAX);
        let thread = std::thread::Builder::new().name("allhands-history".into()).spawn(move || {
            if let Err(error) = write_records(&directory, &socket, &received) {
                tracing::debug!(
                    %error,
                    directory = %directory.display(),
                    "cannot write the job history"
                );
            }
        });
        thread.ok().map(|_| Self(records))
    }

    /// Serves requests on `socket`, and writes interim summaries, for as long as the cluster runs.
    pub(super) fn serve(&self, socket: &Path, server: &ServerHandle) {
        if let Ok(listener) = UnixListener::bind(socket) {
            let server = server.clone();
            spawn_local(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    spawn_local(serve_connection(stream, server.clone()));
                }
            });
        }
        let history = self.clone();
        let server = server.clone();
        let began = Instant::now();
        spawn_local(async move {
            loop {
                sleep(SUMMARY_INTERVAL_MIN.max(began.elapsed() / 50)).await;
                if history.queue_interim_summary(&server).await.is_none() {
                    return;
                }
            }
        });
    }

    /// Waits until the file is complete.
    pub(super) async fn finish(&self, server: &ServerHandle) {
        let (written, is_written) = oneshot::channel();
        // A job whose tasks are still being cancelled has no summary yet.
        self.queue_interim_summary(server).await;
        self.queue_record(Record::End(written));
        _ = timeout(FLUSH_TIMEOUT, is_written).await;
    }

    /// Queues an interim summary. Returns `None` if the job has finished.
    async fn queue_interim_summary(&self, server: &ServerHandle) -> Option<()> {
        let live = query(server, AdminRequest::LiveJob(OWN_JOB)).await?.into_live_job()?;
        self.queue_record(Record::InterimSummary(live.summary));
        Some(())
    }

    fn queue_record(&self, record: Record) {
        _ = self.0.try_send(record);
    }
}

impl Recorder for History {
    fn record_summary(&self, summary: Summary) {
        if summary.job == OWN_JOB {
            self.queue_record(Record::Summary(summary));
        }
    }

    fn record_report(&self, job: JobId, report: Report) {
        if job == OWN_JOB {
            self.queue_record(Record::Report(report));
        }
    }

    fn record_details(&self, details: Vec<Details>) {
        let own = details.into_iter().filter(|details| details.job == OWN_JOB);
        for details in own {
            self.queue_record(Record::Details(details));
        }
    }
}

async fn query(server: &ServerHandle, request: AdminRequest) -> Option<AdminResponse> {
    server.request(Requester::Operator("its user".into()), request).await
}

/// Serves the single request of a connection. Only this user can access the socket's directory.
async fn serve_connection(mut stream: UnixStream, server: ServerHandle) -> Option<()> {
    let mut bytes = Vec::new();
    (&mut stream).take(REQUEST_BYTES_MAX).read_to_end(&mut bytes).await.ok()?;
    let response = query(&server, codec::decode(&bytes).ok()?).await?;
    bytes.clear();
    codec::encode(&response.attach_reports(), &mut bytes).ok()?;
    stream.write_all(&bytes).await.ok()
}

fn write_records(directory: &Path, socket: &Path, records: &Receiver<Record>) -> io::Result<()> {
    let (job, mut file) = create_history_file(directory)?;
    let mut append = |frame: Result<Vec<u8>, _>| {
        let frame = frame.map_err(io::Error::other)?;
        file.write_all(&frame).map(|()| frame.len())
    };
    append(frames::write(SOCKET, job, now_ms(), &socket.to_string_lossy()))?;
    let mut details_bytes = 0;
    let mut has_report = false;
    for record in records {
        let now_ms = now_ms();
        match record {
            Record::Summary(summary) => {
                append(frames::write(SUMMARY, job, now_ms, &Summary { job, ..summary }))?;
            }
            Record::InterimSummary(summary) => {
                if !has_report {
                    let lost =
                        Report { exit: Some(Exit::Lost), stalled_ms: 0, ..summary.report.clone() };
                    append(frames::write(REPORT, job, now_ms, &lost))?;
                }
                let summary = Summary { job, ended_ms: Some(now_ms), ..summary };
                append(frames::write(INTERIM_SUMMARY, job, now_ms, &summary))?;
            }
            Record::Report(report) => {
                has_report = true;
                append(frames::write(REPORT, job, now_ms, &report))?;
            }
            Record::Details(details) if details_bytes < DETAILS_BYTES_MAX => {
                let term = details.term;
                details_bytes +=
                    append(frames::write(DETAILS, job, now_ms, &Details { job, ..details }))?;
                if details_bytes >= DETAILS_BYTES_MAX {
                    let cut = Details { job, term, is_truncated: true, ..Details::default() };
                    append(frames::write(DETAILS, job, now_ms, &cut))?;
                }
            }
            Record::Details(_) => {}
            Record::End(_) => break,
        }
    }
    // Unlock explicitly, because a forked child would keep the lock after the file is closed.
    file.unlock()
}

/// Creates and locks the history file with the next free number, and removes the oldest files
/// beyond the limit.
fn create_history_file(directory: &Path) -> io::Result<(JobId, File)> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let path = |number: u64| directory.join(format!("{number}-0"));
    let names = fs::read_dir(directory)?.flatten().map(|entry| entry.file_name());
    let mut numbers: Vec<u64> =
        names.filter_map(|name| name.to_str()?.strip_suffix("-0")?.parse().ok()).collect();
    numbers.sort_unstable();
    let mut number = numbers.last().map_or(0, |last| last.wrapping_add(1));
    let file = loop {
        match File::options().write(true).create_new(true).mode(0o600).open(path(number)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                number = number.wrapping_add(1);
            }
            file => break file?,
        }
    };
    file.lock()?;
    for old in numbers.iter().rev().skip(HISTORY_FILES_MAX - 1).map(|number| path(*number)) {
        if !frames::is_being_written(&old) {
            // Another program may have removed the file already.
            _ = fs::remove_file(old);
        }
    }
    Ok((JobId(number), file))
}

#[expect(clippy::disallowed_methods, reason = "the history is what people read")]
fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_job_history_files_are_removed_unless_their_program_still_runs() {
        let directory = tempfile::tempdir().unwrap();
        let _running = create_history_file(directory.path()).unwrap();
        let numbers = (0..=HISTORY_FILES_MAX).map(|_| {
            let (job, file) = create_history_file(directory.path()).unwrap();
            file.unlock().map(|()| job.0).unwrap()
        });
        assert!(numbers.eq(1..=HISTORY_FILES_MAX as u64 + 1));
        let exists = |name| directory.path().join(name).exists();
        assert_eq!(["0-0", "1-0", "2-0"].map(exists), [true, false, true]);
    }
}
