//! Tests of programs that are uploaded, found at start, corrupt or too large.

use std::fs;
use std::path::Path;

use allhands_common::blob::CHUNK_BYTES;
use allhands_common::id::{CoordinatorId, LogIndex, RequestId, SessionId};
use allhands_common::program::Platform;
use allhands_common::role::Role;
use allhands_common::sorted::SortedSet;
use allhands_common::time::ClusterTime;
use allhands_common::wire::data::{Holder, Node};
use allhands_scheduler::{Command, Entry};
use allhands_store::program::compression::compress;
use allhands_store::program::patch::Patcher;
use allhands_store::program::{encode_manifest, id_of as name_of};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;
use crate::cache::{self, Cache};
use crate::durability::Durability;
use crate::segments::Segments;
use crate::shell::Log;
use crate::shell::links::{ConnectedClient, ConnectedWorker};

const BYTES: &[u8] = b"#!/bin/sh\n";
pub(crate) const CLIENT: SessionId = SessionId([1; 16]);
/// The links of the two clients.
const FIRST: LinkId = LinkId(1);
const OTHER: LinkId = LinkId(2);
pub(crate) const WORKER: WorkerId = WorkerId(7);

const CHUNK: usize = CHUNK_BYTES as usize;

fn id_of(bytes: &[u8]) -> ProgramId {
    name_of(&Manifest::from_data(bytes).unwrap())
}

/// A piece of the program whose contents are `bytes`.
fn piece_of(bytes: &[u8], piece: Piece) -> Bytes {
    match piece {
        Piece::Manifest => encode_manifest(&Manifest::from_data(bytes).unwrap()).unwrap(),
        Piece::Chunk(chunk) => {
            Bytes::copy_from_slice(bytes.chunks(CHUNK).nth(chunk as usize).unwrap())
        }
        Piece::Compressed { chunk, .. } => compress(&file_of(bytes), chunk).unwrap(),
        Piece::Patch { chunk, .. } => {
            let base = file_of(&noisy_chunks());
            Patcher::default().diff(&file_of(bytes), chunk, Some(&base)).unwrap()
        }
    }
}

fn file_of(bytes: &[u8]) -> fs::File {
    let mut file = tempfile::tempfile().unwrap();
    io::Write::write_all(&mut file, bytes).unwrap();
    file
}

pub(crate) fn program(bytes: &[u8]) -> Program {
    let platform = Platform { arch: "any".into(), os: "linux".into(), glibc: None };
    Program { id: id_of(bytes), bytes: bytes.len() as u64, platform, name: "app".into() }
}

/// A leader, with the receiving ends of its links to clients and to one worker.
pub(crate) struct Rig {
    pub(crate) shell: Shell,
    pub(crate) client: UnboundedReceiver<ToClient>,
    pub(crate) worker: UnboundedReceiver<ToWorker>,
    dir: TempDir,
}

fn programs(dir: &Path) -> PathBuf {
    dir.join("programs")
}

pub(crate) fn rig() -> Rig {
    rig_in(tempfile::tempdir().unwrap())
}

fn rig_in(dir: TempDir) -> Rig {
    let segments = Segments::open(&dir.path().join("s"), Durability::Process, 1 << 20).unwrap();
    let store = Programs::open(Some(programs(dir.path())), None).unwrap();
    let cache = Cache::new(cache::Config {
        directory: dir.path().join("cache"),
        bytes_max: u64::MAX,
        namespace_bytes_max: u64::MAX,
        local_store: None,
    });
    let mut shell = Shell::new(CoordinatorId(1), segments, store, cache, Log::Direct);
    shell.lead_alone(u64::MAX);
    let (out, client) = unbounded_channel();
    for (link_id, session) in [(FIRST, CLIENT), (OTHER, SessionId([2; 16]))] {
        let outgoing = out.clone();
        let owner = String::new();
        let last_calls_all_hit = Arc::default();
        let attach_message = None;
        let attached_term = None;
        let link = ConnectedClient {
            owner,
            scope: None,
            outgoing,
            attach_message,
            session: Some(session),
            attached_term,
            last_calls_all_hit,
        };
        shell.links.clients.insert(link_id, link);
        shell.links.sessions.insert(session, link_id);
    }
    let worker = register(&mut shell, WORKER);
    Rig { shell, client, worker, dir }
}

fn holder(worker: WorkerId) -> Holder {
    let node = Node { role: Role::Worker, name: format!("worker-{}", worker.0) };
    Holder { node, addresses: Vec::new() }
}

fn register(shell: &mut Shell, id: WorkerId) -> UnboundedReceiver<ToWorker> {
    let (outgoing, heard) = unbounded_channel();
    let node_name = holder(id).node.name;
    let address = Some(holder(id));
    let worker = Some(id);
    let partial_inventory = Vec::new();
    let pending_registration = None;
    let registered_term = None;
    let link = ConnectedWorker {
        version: allhands_common::frame::PROTOCOL_VERSION,
        node_name,
        outgoing,
        address,
        partial_inventory,
        serves: None,
        pending_registration,
        worker,
        registered_term,
    };
    shell.links.workers.insert(LinkId(100 + id.0), link);
    shell.links.registered_workers.insert(id, LinkId(100 + id.0));
    heard
}

impl Rig {
    /// A client uploads a piece of its program.
    fn say(&mut self, from: LinkId, bytes: &[u8], piece: Piece) {
        self.shell.receive_program_piece(from, id_of(bytes), piece, piece_of(bytes, piece));
    }

    /// The first client uploads its program. Returns the pieces that the leader asked for.
    async fn give(&mut self, bytes: &[u8]) -> Vec<Piece> {
        let mut asked = Vec::new();
        while let Some(piece) = self.asked() {
            asked.push(piece);
            self.say(FIRST, bytes, piece);
            self.work().await;
        }
        asked
    }

    /// Lets the shell's background work finish.
    async fn work(&mut self) {
        while let Some(done) = self.shell.programs.next_completed().await {
            self.shell.handle_program_work_done(done);
        }
    }

    fn asked(&mut self) -> Option<Piece> {
        match self.client.try_recv().ok()? {
            ToClient::WantProgram { piece, .. } => Some(piece),
            other => panic!("unexpected {other:?}"),
        }
    }

    fn refused(&mut self) -> String {
        match self.client.try_recv() {
            Ok(ToClient::Refused { reason, .. }) => reason,
            other => panic!("unexpected {other:?}"),
        }
    }

    async fn served(&mut self) -> Option<Bytes> {
        match self.worker.recv().await? {
            ToWorker::ProgramPiece { bytes, .. } => Some(bytes.bytes),
            ToWorker::ProgramUnknown { .. } => None,
            other => panic!("unexpected {other:?}"),
        }
    }

    fn apply(&mut self, command: Command) {
        let index = LogIndex(self.shell.state.last_applied.0 + 1);
        self.shell
            .apply(index, Entry { at: ClusterTime(0), commands: vec![command] }, &|_| None)
            .unwrap();
    }

    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(programs(self.dir.path())).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }
}

#[tokio::test]
async fn leader_gets_an_executable_from_only_one_client_and_saves_it_before_serving_it() {
    let mut rig = rig();
    rig.shell.request_program(FIRST, program(BYTES));
    assert_eq!(rig.asked(), Some(Piece::Manifest));
    rig.shell.request_program(OTHER, program(BYTES));
    assert_eq!(rig.asked(), None, "a program that is being uploaded should not be requested again");
    rig.say(OTHER, BYTES, Piece::Manifest);
    rig.work().await;
    assert_eq!(rig.asked(), None, "a piece from a client that was not asked should be ignored");
    rig.say(FIRST, BYTES, Piece::Manifest);
    rig.work().await;
    assert_eq!(rig.asked(), Some(Piece::Chunk(0)));
    rig.say(FIRST, BYTES, Piece::Chunk(0));
    rig.shell.serve_program(WORKER, id_of(BYTES), Piece::Chunk(0));
    assert!(rig.worker.try_recv().is_err(), "a program should not be served before it is saved");
    rig.work().await;
    assert_eq!(rig.served().await.unwrap(), BYTES);
    assert_eq!(rig.files(), [id_of(BYTES).to_string()]);
}

#[tokio::test]
async fn rebuilt_program_uploads_only_changed_chunks() {
    let mut rig = rig();
    let mut bytes = ten_chunks();
    rig.shell.request_program(FIRST, program(&bytes));
    assert_eq!(rig.give(&bytes).await.len(), 11);
    bytes[7 * CHUNK] = 0;
    rig.shell.request_program(FIRST, program(&bytes));
    assert_eq!(rig.give(&bytes).await, [Piece::Manifest, Piece::Chunk(7)]);
    rig.shell.serve_program(WORKER, id_of(&bytes), Piece::Chunk(7));
    assert!(rig.served().await.unwrap() == bytes[7 * CHUNK..8 * CHUNK]);
}

#[tokio::test]
async fn program_upload_is_requested_again_when_the_client_reconnects() {
    for is_looked_at in [false, true] {
        let mut rig = rig();
        rig.shell.request_program(FIRST, program(BYTES));
        assert_eq!(rig.asked(), Some(Piece::Manifest));
        rig.say(FIRST, BYTES, Piece::Manifest);
        if !is_looked_at {
            rig.work().await;
            assert_eq!(rig.asked(), Some(Piece::Chunk(0)));
        }
        let link = rig.shell.links.clients.remove(&LinkId(1)).unwrap();
        rig.shell.links.clients.insert(LinkId(9), link);
        rig.shell.links.sessions.insert(CLIENT, LinkId(9));
        // A client offers its program again on each new link.
        rig.shell.handle_program_offer(LinkId(9), program(BYTES));
        rig.work().await;
        assert_eq!(rig.asked(), Some(Piece::Manifest));
        assert_eq!(rig.shell.programs.uploads[&id_of(BYTES)].source_link, LinkId(9));
    }
}

/// A rig whose worker has asked for the program of a job, while the job's client is disconnected.
fn with_absent_client() -> Rig {
    let mut rig = rig();
    let session = CLIENT;
    let request = RequestId(0);
    rig.apply(Command::OpenSession { session, owner: String::new() });
    let program = program(BYTES);
    let name = String::new();
    rig.apply(Command::OpenJob {
        session,
        request,
        low_water_mark: request,
        program,
        name,
        detached_retention_ms: None,
    });
    rig.shell.links.sessions.remove(&session);
    rig.shell.serve_program(WORKER, id_of(BYTES), Piece::Chunk(0));
    assert!(rig.worker.is_empty(), "the worker should wait, because the client may reconnect");
    rig
}

#[tokio::test]
async fn worker_waits_for_a_program_until_its_client_reconnects() {
    for is_fetching in [false, true] {
        let mut rig = with_absent_client();
        let id = id_of(BYTES);
        rig.shell.programs.busy_programs.extend(is_fetching.then_some(id));
        rig.shell.handle_program_offer(FIRST, program(BYTES));
        if is_fetching {
            rig.shell.handle_program_work_done(WorkDone::Fetched { id, result: Ok(None) });
        }
        for piece in [Piece::Manifest, Piece::Chunk(0)] {
            assert_eq!(rig.asked(), Some(piece));
            rig.say(FIRST, BYTES, piece);
            rig.work().await;
        }
        assert_eq!(rig.served().await.unwrap(), BYTES);
    }
}

#[tokio::test]
async fn worker_stops_waiting_for_a_program_when_the_client_session_closes() {
    let mut rig = with_absent_client();
    rig.apply(Command::CloseSession { session: CLIENT });
    assert_eq!(rig.worker.try_recv(), Ok(ToWorker::ProgramUnknown { program: id_of(BYTES) }));
}

#[tokio::test]
async fn program_found_on_disk_is_served_only_if_its_hash_matches() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(programs(dir.path())).unwrap();
    let torn = id_of(b"another program");
    fs::write(programs(dir.path()).join(id_of(BYTES).to_string()), BYTES).unwrap();
    fs::write(programs(dir.path()).join(torn.to_string()), b"another").unwrap();
    fs::write(programs(dir.path()).join("left.part"), b"x").unwrap();
    let mut rig = rig_in(dir);
    for id in [id_of(BYTES), torn] {
        rig.shell.serve_program(WORKER, id, Piece::Chunk(0));
        assert!(
            rig.worker.try_recv().is_err(),
            "a program should not be served before it is verified"
        );
        rig.work().await;
        let expected = (id != torn).then_some(BYTES);
        assert_eq!(rig.served().await.as_deref(), expected);
    }
    assert_eq!(rig.files(), [id_of(BYTES).to_string()]);
    rig.shell.serve_program(WORKER, id_of(BYTES), Piece::Manifest);
    assert_eq!(
        rig.served().await.unwrap(),
        piece_of(BYTES, Piece::Manifest),
        "a verified program should be served at once"
    );
}

#[tokio::test]
async fn oversized_program_is_refused() {
    let mut rig = rig();
    let bytes = PROGRAM_BYTES_MAX + 1;
    rig.shell.request_program(FIRST, Program { bytes, ..program(BYTES) });
    let reason = rig.refused();
    assert!(reason.contains(&bytes.to_string()) && reason.contains("strip"), "{reason}");

    rig.shell.request_program(FIRST, Program { bytes: 3, ..program(BYTES) });
    assert_eq!(rig.asked(), Some(Piece::Manifest));
    rig.say(FIRST, BYTES, Piece::Manifest);
    rig.work().await;
    let reason = rig.refused();
    assert!(reason.contains("declared only 3"), "{reason}");
}

#[test]
fn least_recently_used_program_is_evicted_unless_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path().to_owned(), 25).unwrap();
    let ids = [1, 2, 3, 4].map(|n| {
        let manifest = Manifest::from_data(&[n; 10]).unwrap();
        let id = name_of(&manifest);
        fs::write(store.path(id), [n; 10]).unwrap();
        store.add_verified(Arc::new(manifest));
        id
    });
    store.is_verified(ids[0]);
    store.evict(&SortedSet::from([ids[1]]));
    assert_eq!(ids.map(|id| store.contains(id)), [true, true, false, false]);
    assert_eq!(ids.map(|id| store.path(id).exists()), [true, true, false, false]);
    store.evict(&ids.into());
    assert!(store.contains(ids[0]), "nothing should be evicted while the programs fit");
}

#[tokio::test]
async fn uploader_is_notified_when_its_program_is_on_disk() {
    let mut rig = rig();
    // Without a dispatcher the coordinator does not lead. It should confirm uploads all the same.
    rig.shell.dispatcher = None;
    let told = |rig: &mut Rig| match rig.client.try_recv() {
        Ok(ToClient::HasProgram(id)) => Some(id),
        Ok(other) => panic!("unexpected {other:?}"),
        Err(_) => None,
    };
    rig.shell.handle_program_offer(FIRST, program(BYTES));
    assert_eq!(rig.asked(), Some(Piece::Manifest));
    rig.say(FIRST, BYTES, Piece::Manifest);
    rig.work().await;
    assert_eq!(rig.asked(), Some(Piece::Chunk(0)));
    rig.say(FIRST, BYTES, Piece::Chunk(0));
    assert_eq!(told(&mut rig), None, "the client should not be told before the program is saved");
    rig.shell.handle_program_offer(OTHER, program(BYTES));
    rig.work().await;
    let both = [told(&mut rig), told(&mut rig)];
    assert_eq!(both, [Some(id_of(BYTES)); 2]);
    rig.shell.handle_program_offer(OTHER, program(BYTES));
    assert_eq!(
        told(&mut rig),
        Some(id_of(BYTES)),
        "an offer of a saved program should be confirmed at once"
    );
    // After a restart, the file is verified before it is served.
    let mut rig = rig_in(rig.dir);
    rig.shell.handle_program_offer(FIRST, program(BYTES));
    assert_eq!(told(&mut rig), None);
    rig.work().await;
    assert_eq!(told(&mut rig), Some(id_of(BYTES)));
}

/// A rig that has stored a program of ten chunks.
async fn with_large_program() -> (Rig, ProgramId) {
    let mut rig = rig();
    let bytes = ten_chunks();
    rig.shell.request_program(FIRST, program(&bytes));
    rig.give(&bytes).await;
    (rig, id_of(&bytes))
}

fn ten_chunks() -> Vec<u8> {
    (0..10).flat_map(|chunk| vec![chunk; CHUNK]).collect()
}

/// Ten chunks, of which the last is random and compresses only against an earlier build.
fn noisy_chunks() -> Vec<u8> {
    let mut bytes = ten_chunks();
    blake3::Hasher::new().finalize_xof().fill(&mut bytes[9 * CHUNK..]);
    bytes
}

#[tokio::test]
async fn rebuilt_program_is_patched_against_an_earlier_build_unless_that_is_damaged() {
    for is_damaged in [false, true] {
        let mut rig = rig();
        let mut bytes = noisy_chunks();
        let base = id_of(&bytes);
        rig.shell.request_program(FIRST, program(&bytes));
        rig.give(&bytes).await;
        if is_damaged {
            let path = programs(rig.dir.path()).join(base.to_string());
            fs::remove_file(&path).unwrap();
            fs::write(path, [&ten_chunks()[..9 * CHUNK], &[0; CHUNK]].concat()).unwrap();
        }
        bytes[9 * CHUNK] ^= 1;
        rig.shell.request_program(FIRST, program(&bytes));
        rig.shell.enable_upload_compression(FIRST, id_of(&bytes), &[id_of(b"unknown here"), base]);
        let asked = rig.give(&bytes).await;
        let bases =
            [Piece::Patch { chunk: 9, base }, Piece::Compressed { chunk: 9, retired: None }];
        assert_eq!(asked[1..], bases[..=usize::from(is_damaged)]);
        rig.shell.serve_program(WORKER, id_of(&bytes), Piece::Chunk(9));
        assert!(rig.served().await.unwrap() == bytes[9 * CHUNK..]);
    }
}

#[tokio::test]
async fn upload_is_pipelined_and_stops_at_a_damaged_chunk() {
    let mut rig = rig();
    let bytes = ten_chunks();
    rig.shell.request_program(FIRST, program(&bytes));
    assert_eq!(rig.asked(), Some(Piece::Manifest));
    rig.say(FIRST, &bytes, Piece::Manifest);
    rig.work().await;
    let asked = |rig: &mut Rig| std::iter::from_fn(|| rig.asked()).collect::<Vec<_>>();
    assert_eq!(asked(&mut rig), [0, 1, 2, 3].map(Piece::Chunk));
    for chunk in [2, 2, 9] {
        rig.say(FIRST, &bytes, Piece::Chunk(chunk));
    }
    rig.work().await;
    assert_eq!(
        asked(&mut rig),
        [Piece::Chunk(4)],
        "repeated and unrequested chunks should be ignored"
    );
    rig.shell.receive_program_piece(FIRST, id_of(&bytes), Piece::Chunk(0), "wrong".into());
    rig.work().await;
    assert!(rig.refused().contains("chunk 0 of the executable does not match"));
}

#[tokio::test]
async fn worker_is_told_to_fetch_the_program_from_a_peer() {
    let (mut rig, id) = with_large_program().await;
    let first_response = |rig: &mut Rig, worker| {
        let mut heard = register(&mut rig.shell, WorkerId(worker));
        rig.shell.serve_program(WorkerId(worker), id, Piece::Manifest);
        heard.try_recv().unwrap()
    };
    let named = |worker: Option<u64>| {
        let worker = worker.map(|id| holder(WorkerId(id)));
        ToWorker::ProgramHolders { program: id, worker, relay: None }
    };
    for (worker, above) in [(10, None), (11, Some(10)), (12, Some(10)), (13, Some(11))] {
        assert_eq!(first_response(&mut rig, worker), named(above));
    }
    rig.shell.links.registered_workers.remove(&WorkerId(11));
    assert_eq!(first_response(&mut rig, 14), named(Some(10)));
}

#[tokio::test]
async fn program_chunks_in_flight_to_workers_are_limited() {
    let (mut rig, id) = with_large_program().await;
    for chunk in 0..10 {
        rig.shell.serve_program(WORKER, id, Piece::Chunk(chunk));
    }
    let mut under_way = Vec::new();
    for _ in 0..CHUNKS_IN_FLIGHT_MAX {
        under_way.push(rig.served().await.unwrap());
    }
    assert_eq!(rig.shell.programs.chunk_permits.available_permits(), 0);
    assert!(rig.worker.is_empty());
    under_way.pop();
    assert_eq!(rig.served().await.unwrap()[0], 8);
}
