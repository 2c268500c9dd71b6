//! Simulated apps. Each performs the steps of SQLite and the VFS in their real order, on the node's real files and with
//! the gate's real messages. At each step an app may die or stall. Apps write a [ledger].

mod pipelined;

use super::checker::Attempt;
use super::files::Files;
use super::ledger::{self, Content};
use super::pairs::State;
use super::world::{COMMIT_DEADLINE, World, note};
use super::{Rule, Visit, failover, is_broken};
use crate::runtime::clock;
use quire_vfs::format::append::Appender;
use quire_vfs::format::transaction::{PartTotals, Piece, TxnId, encode_piece};
use quire_vfs::format::wal::Salts;
use quire_vfs::format::wal_index::{self, IndexHeader, WalIndex};
use quire_vfs::format::{FrameNo, PageNo};
use quire_vfs::gate::Grant;
use quire_vfs::gate::proto::{
    self, Decided, Hello, MAX_TURN, Outcome, RefusalCode, Request, Response, WalTarget,
};
use quire_vfs::holder::IndexLock;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{sleep, timeout};

/// How long an app waits for the lease.
pub(super) const LEASE_WAIT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long after a request's own timeout its response may still arrive.
pub(super) const RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The most attempts to send one transaction, as in the extension.
const MAX_ATTEMPTS: u8 = 8;
/// How long opening a database may take.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Why an app's transaction ended early.
#[derive(Debug)]
pub(super) enum End {
    /// The app has died.
    Died,
    /// The app's connection broke.
    Cut,
    /// The node refused.
    Refused(RefusalCode),
}

/// One app, which is started again whenever it dies.
#[derive(Clone)]
pub(crate) struct App {
    pub(crate) world: Arc<World>,
    pub(crate) node: u64,
    pub(crate) slot: u64,
    pub(crate) name: &'static str,
}

/// The pages that a transaction has changed.
#[derive(Clone)]
struct Written {
    id: TxnId,
    /// Whether the transaction adds itself to the ledger.
    is_listed: bool,
    pages: Vec<(PageNo, Vec<u8>)>,
    db_size: u32,
}

/// What was true when a transaction began.
#[derive(Clone, Copy)]
struct Start {
    at: Instant,
    /// The entry after which the transaction must be ordered.
    least: u64,
    /// The term that its node had applied.
    term: u64,
}

/// How a transaction's last message is sent.
#[derive(Clone, Copy)]
enum Via {
    Commit(WalTarget),
    Submit,
}

/// A transaction with its WAL frames, ready to commit.
struct Ready {
    written: Written,
    frames: Vec<(u64, Vec<u8>)>,
    first: FrameNo,
    header: IndexHeader,
}

impl App {
    /// Runs, crashes and restarts until the checker ends the run.
    pub(crate) async fn run(self) {
        while !self.world.checker.is_over() {
            if !self.has_turn() {
                sleep(Duration::from_millis(50)).await;
                continue;
            }
            let lived = tokio::select! {
                biased;
                () = self.world.apps_end(self.node) => Err(End::Died),
                lived = self.live() => lived,
            };
            match lived {
                Ok(()) => {}
                Err(End::Died) => note!(self.world, "app {}.{} dies", self.node, self.slot),
                Err(_) => {}
            }
            let restart_delay = self.world.rng(|rng| rng.millis(20, 300));
            sleep(restart_delay).await;
        }
    }

    /// Connects to its node, and opens the database.
    pub(super) async fn open(&self) -> Result<Option<(DuplexStream, Files)>, End> {
        let Some(stream) = self.connect().await? else { return Ok(None) };
        let path = self.world.database_path(self.node, self.name);
        Ok(Files::open(&self.world, path).map(|files| (stream, files)))
    }

    async fn live(&self) -> Result<(), End> {
        let Some((stream, files)) = self.open().await? else { return Ok(()) };
        let mut stream = Some(stream);
        let mut attempts = 0;
        while !self.world.checker.is_over() && self.has_turn() {
            if self.world.is_lull() {
                sleep(self.world.rng(|rng| rng.millis(20, 100))).await;
                continue;
            }
            if stream.is_none() {
                stream = self.connect().await.unwrap_or(None);
                if files.is_replaced() {
                    return Ok(());
                }
            }
            let done = match &mut stream {
                Some(open) if self.is_pipelined() => self.transact_pipelined(open, &files).await,
                Some(open) => self.transact(open, &files).await,
                None => Err(End::Cut),
            };
            attempts = if let Ok(true) = done { 0 } else { attempts + 1 };
            match done {
                Ok(_) => {}
                Err(End::Cut) => stream = None,
                Err(End::Refused(RefusalCode::NotFound)) => return Ok(()),
                Err(End::Refused(_)) => {}
                Err(End::Died) => return Err(End::Died),
            }
            let (busy, backoff) = (attempts > 0, attempts.min(10) * 4);
            // Pipelined apps write in bursts, so that their transactions overlap.
            let longest = if self.is_pipelined() && self.world.rng(|rng| rng.chance(850)) { 6 } else { 400 };
            sleep(
                self.world.rng(|rng| if busy { rng.millis(1, 2 + backoff) } else { rng.millis(5, longest) }),
            )
            .await;
        }
        Ok(())
    }

    /// A point at which the app may die or stall.
    async fn step(&self) -> Result<(), End> {
        let rates = self.world.rates();
        if self.world.rng(|rng| rng.chance(rates.dies)) {
            return Err(End::Died);
        }
        if self.world.rng(|rng| rng.chance(rates.stalls)) {
            let time = self
                .world
                .rng(|rng| if rng.chance(700) { rng.millis(1, 200) } else { rng.millis(200, 3000) });
            note!(self.world, "app {}.{} stalls for {time:?}", self.node, self.slot);
            let _stopped = self.world.stop(self.pid());
            let _stalled = self.world.enter(self.node, self.name, State::StalledApp);
            sleep(time).await;
        }
        Ok(())
    }

    fn is_pipelined(&self) -> bool {
        super::PIPELINED_SLOTS.contains(&self.slot)
            || self.slot == super::SOLO_SLOT && self.world.profile.has_pipelines && self.node != 3
    }

    /// False while another node owns the app's database.
    fn has_turn(&self) -> bool {
        self.name != super::SOLO || self.world.inner().solo_owner == self.node
    }

    /// Every third app is like a supervised program.
    fn can_confirm(&self) -> bool {
        !(self.node + self.slot).is_multiple_of(3)
    }

    /// Of those, some never send a transaction again.
    fn can_resume(&self) -> bool {
        self.can_confirm() || !self.slot.is_multiple_of(5)
    }

    fn start(&self) -> Start {
        let term = self.world.live(self.node).map_or(0, |live| live.node.leadership().applied_term());
        Start { at: clock::now(), least: self.world.checker.acknowledged(), term }
    }

    /// The app's simulated process id.
    fn pid(&self) -> u32 {
        (self.node * 1000 + self.slot * 2) as u32 + u32::from(self.name == super::OTHER)
    }

    async fn connect(&self) -> Result<Option<DuplexStream>, End> {
        let Some(mut stream) = self.world.connect(self.node, self.pid()) else { return Ok(None) };
        let path = self.world.database_path(self.node, self.name);
        let Some(directory) = path.parent().and_then(|dir| std::fs::metadata(dir).ok()) else {
            return Ok(None);
        };
        let hello = Hello {
            create: false,
            read_only: false,
            pid: self.pid(),
            page_size: None,
            directory: (directory.dev(), directory.ino()),
            name: self.name.into(),
            can_pipeline: self.is_pipelined(),
            can_confirm: self.can_confirm(),
            defers_confirmation: false,
        };
        match self.request(&mut stream, &Request::Hello(hello).encode(), OPEN_TIMEOUT, "open").await? {
            Response::Welcome(_) => Ok(Some(stream)),
            Response::Refused(refusal) => Err(End::Refused(refusal.code)),
            other => self.unexpected("Hello", &other),
        }
    }

    pub(super) fn unexpected<T>(&self, what: &str, response: &Response) -> Result<T, End> {
        self.world.fail(format!("{response:?} in response to {what}"));
        Err(End::Died)
    }

    pub(super) async fn request(
        &self,
        stream: &mut DuplexStream,
        message: &[u8],
        time_limit: Duration,
        what: &str,
    ) -> Result<Response, End> {
        stream.write_all(message).await.map_err(|_| End::Cut)?;
        self.receive(stream, time_limit, what).await
    }

    /// Reads a response. A timeout is a violation.
    async fn receive(
        &self,
        stream: &mut DuplexStream,
        time_limit: Duration,
        what: &str,
    ) -> Result<Response, End> {
        let read = async {
            let mut prefix = [0; 4];
            stream.read_exact(&mut prefix).await?;
            let len = proto::message_length(prefix, MAX_TURN).map_err(std::io::Error::other)?;
            let mut body = vec![0; len];
            stream.read_exact(&mut body).await?;
            std::io::Result::Ok(body)
        };
        match timeout(time_limit, read).await {
            Ok(Ok(body)) => Ok(Response::decode(&body).expect("a valid response")),
            Ok(Err(_)) => Err(End::Cut),
            Err(_) => {
                let (node, slot) = (self.node, self.slot);
                self.world
                    .fail(format!("app {node}.{slot} hangs: no response to {what} within {time_limit:?}"));
                Err(End::Cut)
            }
        }
    }

    async fn release(
        &self,
        stream: &mut DuplexStream,
        files: &Files,
        token: u64,
        linger: bool,
    ) -> Result<(), End> {
        files.lock.unlock().unwrap();
        self.step().await?;
        let message = Request::Release { token, linger }.encode();
        stream.write_all(&message).await.map_err(|_| End::Cut)
    }

    /// Ends a write transaction that has changed no page. True if its snapshot is confirmed.
    async fn confirm(
        &self,
        stream: &mut DuplexStream,
        files: &Files,
        token: u64,
        start: Start,
    ) -> Result<bool, End> {
        if !self.can_confirm() {
            // The node has confirmed the grant.
            return self.release(stream, files, token, false).await.map(|()| true);
        }
        files.lock.unlock().unwrap();
        self.step().await?;
        let request = Request::Confirm { token }.encode();
        match self.request(stream, &request, COMMIT_DEADLINE + RESPONSE_GRACE_PERIOD, "Confirm").await? {
            Response::Confirmed => Ok(true),
            Response::Refused(refusal) => {
                failover::check_failure(&self.world, (self.node, self.slot), start.at, &refusal.to_string());
                Ok(false)
            }
            other => self.unexpected("Confirm", &other),
        }
    }

    /// Runs one transaction. True if it succeeded.
    async fn transact(&self, stream: &mut DuplexStream, files: &Files) -> Result<bool, End> {
        let start = self.start();
        let region0 = files.holder.region(0).unwrap();
        // Some transactions reserve the lease, and read first.
        if self.world.rng(|rng| rng.chance(300)) {
            let reserve = Request::Reserve { wait_ms: LEASE_WAIT_TIMEOUT.as_millis() as u32 }.encode();
            let token = match self
                .request(stream, &reserve, LEASE_WAIT_TIMEOUT + RESPONSE_GRACE_PERIOD, "Reserve")
                .await?
            {
                Response::Granted { token, .. } => Some(token),
                Response::Refused(_) => None,
                other => return self.unexpected("Reserve", &other),
            };
            self.step().await?;
            if let Some(token) = token.filter(|_| self.world.rng(|rng| rng.chance(300))) {
                self.release(stream, files, token, false).await?;
                return Ok(false);
            }
        }
        let snapshot = wal_index::raw_header(region0);
        let acquire = Request::Acquire { wait_ms: LEASE_WAIT_TIMEOUT.as_millis() as u32 }.encode();
        let (token, base, pages) = match self
            .request(stream, &acquire, LEASE_WAIT_TIMEOUT + RESPONSE_GRACE_PERIOD, "Acquire")
            .await?
        {
            Response::Granted { token, base, pages } => (token, base, pages),
            Response::Refused(refusal) => return Err(End::Refused(refusal.code)),
            other => return self.unexpected("Acquire", &other),
        };
        self.step().await?;
        if !files.lock.try_lock().unwrap() && !is_broken(Rule::GateLock) {
            self.release(stream, files, token, false).await?;
            return Ok(false);
        }
        let Some(header) = wal_index::read_header(region0) else {
            self.release(stream, files, token, false).await?;
            return Ok(false);
        };
        // SQLite returns BUSY_SNAPSHOT, and the transaction is retried from the beginning.
        if wal_index::raw_header(region0) != snapshot {
            self.release(stream, files, token, true).await?;
            return Ok(false);
        }
        if header.pages != pages && header.max_frame.0 > 0 {
            self.world.fail(format!("granted on {pages} pages, the wal-index has {}", header.pages));
        }
        let read = |page| files.read(page, header.max_frame);
        let seen = Content::read(read, pages);
        self.world.checker.saw(self.name, &seen.ids, &self.world);
        let Some(written) = self.write(read, pages, &seen) else {
            self.step().await?;
            let is_confirmed = self.confirm(stream, files, token, start).await?;
            if is_confirmed {
                self.end_unchanged(start.least, &seen);
            }
            return Ok(is_confirmed);
        };
        let ready = self.prepare(files, header, written);
        let target = WalTarget { salts: ready.header.salts, frame: ready.header.max_frame };
        let (last, others) = ready.frames.split_last().expect("a commit frame");
        for (offset, bytes) in others {
            files.wal.write_all_at(bytes, *offset).unwrap();
        }
        self.step().await?;
        let grant = Grant { token, base, pages };
        let outcome =
            self.send(stream, files, (&ready.written, &seen), (grant, start), Via::Commit(target)).await?;
        if matches!(&outcome, Outcome::Refused(why) if why.contains("lease has expired")) {
            self.world.saw(Visit::GaveWay);
        }
        self.step().await?;
        let committed = matches!(outcome, Outcome::Committed(_));
        if committed {
            files.wal.write_all_at(&last.1, last.0).unwrap();
            self.step().await?;
            wal_index::sweep(&files.holder, FrameNo(ready.first.0 - 1)).unwrap();
            for (frame, (page, _)) in (ready.first.0..).zip(&ready.written.pages) {
                wal_index::append(&files.holder, FrameNo(frame), *page).unwrap();
            }
            self.step().await?;
            wal_index::publish(region0, &ready.header);
            self.step().await?;
        }
        self.release(stream, files, token, false).await?;
        Ok(committed)
    }

    /// Reports the success of a write transaction that has changed no page.
    fn end_unchanged(&self, least: u64, seen: &Content) {
        note!(self.world, "app {}.{}: changed nothing", self.node, self.slot);
        self.world.checker.end_unchanged(&self.world, (self.node, self.slot, self.name), least, seen);
    }

    /// Sends a transaction until it has committed, or can't be resumed.
    async fn send(
        &self,
        stream: &mut DuplexStream,
        files: &Files,
        (written, seen): (&Written, &Content),
        (grant, start): (Grant, Start),
        via: Via,
    ) -> Result<Outcome, End> {
        let (mut written, mut attempts, app) = (written.clone(), 1, (self.node, self.slot));
        loop {
            let id = written.id;
            self.world.checker.begin(Attempt {
                id,
                is_listed: written.is_listed,
                token: matches!(via, Via::Commit(_)).then_some(grant.token),
                term: start.term,
                base: grant.base,
                seen: seen.clone(),
                name: self.name,
                app,
                began: clock::now(),
            });
            let (sent_at, outcome) = self.send_attempt(stream, files, &written, grant, via).await?;
            note!(self.world, "app {}.{}: {id} {outcome:?}", self.node, self.slot);
            self.world.checker.end(&self.world, id, &outcome, (self.node, self.slot, self.name));
            let wait = COMMIT_DEADLINE.saturating_sub(clock::since(sent_at));
            let may_resume = self.can_resume() && attempts < MAX_ATTEMPTS && !wait.is_zero();
            let why = match &outcome {
                Outcome::Committed(_) => {
                    if attempts > 1 {
                        self.world.saw(Visit::Resent);
                    }
                    return Ok(outcome);
                }
                Outcome::Refused(why) if may_resume => match self.resume(stream, grant, wait).await? {
                    Ok(()) => {
                        self.world.checker.record_query(id, self.node, None);
                        written.id.0[15] = if is_broken(Rule::NewId) { 0 } else { attempts };
                        attempts += 1;
                        continue;
                    }
                    Err(refusal) => format!("{why}; {refusal}"),
                },
                Outcome::Refused(why) | Outcome::Unknown(why) => why.clone(),
            };
            if self.can_resume() && attempts < MAX_ATTEMPTS {
                failover::check_failure(&self.world, app, start.at, &why);
            }
            return Ok(outcome);
        }
    }

    /// Sends a transaction and waits for its outcome, across a restart of the node if necessary. Also returns when its
    /// last message was sent.
    async fn send_attempt(
        &self,
        stream: &mut DuplexStream,
        files: &Files,
        written: &Written,
        Grant { token, base, .. }: Grant,
        via: Via,
    ) -> Result<(Instant, Outcome), End> {
        // A pipelined part waits for the chain first.
        let part_timeout = if matches!(via, Via::Submit) { 2 * COMMIT_DEADLINE } else { COMMIT_DEADLINE };
        let last = match self.send_parts(stream, files, written, token, part_timeout).await? {
            Ok(last) => last,
            Err(refused) => return Ok((clock::now(), refused)),
        };
        let id = written.id;
        let (message, query) = match via {
            Via::Commit(target) => {
                (proto::finish_commit(last, token, &target), Request::Resolve { base, target, id })
            }
            Via::Submit => {
                let drains = self.world.rng(|rng| rng.chance(50));
                (proto::finish_submit(last, token, drains), Request::Await { base, id })
            }
        };
        Ok((clock::now(), self.exchange(stream, files, &message, &query.encode()).await?))
    }

    /// Asks whether a refused transaction may be sent again. The inner error is the reason why not.
    async fn resume(
        &self,
        stream: &mut DuplexStream,
        grant: Grant,
        wait: Duration,
    ) -> Result<Result<(), String>, End> {
        self.step().await?;
        let request = Request::Resume { token: grant.token, wait_ms: wait.as_millis() as u32 }.encode();
        match self.request(stream, &request, wait + RESPONSE_GRACE_PERIOD, "Resume").await {
            Ok(Response::Granted { token, base, pages }) if grant == (Grant { token, base, pages }) => {
                Ok(Ok(()))
            }
            Ok(Response::Refused(refusal)) => Ok(Err(refusal.to_string())),
            Ok(other) => self.unexpected("Resume", &other),
            Err(End::Cut) => Ok(Err("its node has closed the connection".into())),
            Err(end) => Err(end),
        }
    }

    /// Sends the parts of a transaction, if it is large. Returns its last piece, or its refusal.
    async fn send_parts(
        &self,
        stream: &mut DuplexStream,
        files: &Files,
        written: &Written,
        token: u64,
        part_timeout: Duration,
    ) -> Result<Result<Vec<u8>, Outcome>, End> {
        let encode = |piece, pages: &[(PageNo, Vec<u8>)]| {
            let mut message = proto::commit_buffer(4096);
            let numbers: Vec<_> = pages.iter().map(|(page, _)| *page).collect();
            encode_piece(&mut message, piece, written.id, files.size, written.db_size, &numbers, 0);
            pages.iter().for_each(|(_, image)| message.extend_from_slice(image));
            message
        };
        // Simulated large transactions are sent in parts of one or two pages.
        let is_large = self.world.rng(|rng| rng.chance(self.world.profile.large));
        let per_part = if is_large { 1 + self.world.rng(|rng| rng.index(2)) } else { usize::MAX };
        let (mut rest, mut before) = (&written.pages[..], PartTotals::default());
        while rest.len() > per_part {
            let part = encode(Piece::Part { sequence: before.parts }, &rest[..per_part]);
            match self
                .request(
                    stream,
                    &proto::finish_part(part, token),
                    part_timeout + RESPONSE_GRACE_PERIOD,
                    "Part",
                )
                .await
            {
                Ok(Response::PartAccepted { .. }) => {}
                Ok(Response::Outcome(refused @ Outcome::Refused(_))) => return Ok(Err(refused)),
                Ok(other) => return self.unexpected("Part", &other),
                Err(End::Cut) => {
                    return Ok(Err(Outcome::Refused("its node ended before the last part".into())));
                }
                Err(end) => return Err(end),
            }
            (before.parts, before.pages) = (before.parts + 1, before.pages + per_part as u32);
            rest = &rest[per_part..];
            let most = if self.world.rng(|rng| rng.chance(150)) { 700 } else { 10 };
            sleep(self.world.rng(|rng| rng.millis(0, most))).await;
            self.step().await?;
        }
        let piece = if before.parts == 0 { Piece::Complete } else { Piece::Last(before) };
        Ok(Ok(encode(piece, rest)))
    }

    /// Sends a message whose response is an outcome. If the connection breaks, sends `query` over a new one.
    async fn exchange(
        &self,
        stream: &mut DuplexStream,
        files: &Files,
        message: &[u8],
        query: &[u8],
    ) -> Result<Outcome, End> {
        let _committing = self.world.enter(self.node, self.name, State::Committing);
        let deadline = clock::now() + COMMIT_DEADLINE;
        if stream.write_all(message).await.is_ok() {
            self.step().await?;
            match self
                .receive(stream, COMMIT_DEADLINE + RESPONSE_GRACE_PERIOD, "Commit")
                .await
                .map(Decided::try_from)
            {
                Ok(Ok(decided)) => return Ok(decided.outcome),
                Ok(Err(other)) => return self.unexpected("Commit", &other),
                Err(End::Cut) => {}
                Err(end) => return Err(end),
            }
        }
        note!(self.world, "app {}.{} has lost its node", self.node, self.slot);
        loop {
            sleep(Duration::from_millis(50)).await;
            self.step().await?;
            if clock::now() >= deadline || files.is_replaced() {
                return Ok(Outcome::Unknown("its node is gone".into()));
            }
            let Ok(Some(open)) = self.connect().await else { continue };
            if files.is_replaced() {
                return Ok(Outcome::Unknown("the database was replaced".into()));
            }
            *stream = open;
            match self
                .request(stream, query, COMMIT_DEADLINE + RESPONSE_GRACE_PERIOD, "Resolve")
                .await
                .map(Decided::try_from)
            {
                Ok(Ok(decided)) => return Ok(decided.outcome),
                Ok(Err(Response::Refused(_))) | Err(End::Cut) => {}
                Ok(Err(other)) => return self.unexpected("Resolve", &other),
                Err(end) => return Err(end),
            }
        }
    }

    /// The next transaction on a database of this size and content; `None` if it changes no page.
    fn write(&self, read: impl Fn(PageNo) -> Vec<u8>, size: u32, seen: &Content) -> Option<Written> {
        if self.world.is_polling(self.node) {
            return None;
        }
        let count = seen.ids.len() as u64;
        let (word, noise) = self.world.rng(|rng| (rng.number() | 1, rng.number()));
        let mut id = TxnId::default();
        id.0[..8].copy_from_slice(&word.to_le_bytes());
        id.0[8..].copy_from_slice(&count.to_le_bytes());
        let is_listed = count == 0 || !self.world.rng(|rng| rng.chance(self.world.profile.flags));
        if self.world.rng(|rng| rng.chance(self.world.profile.conditional)) {
            let value = self.world.rng(|rng| rng.chance(500));
            // A compare-and-set appends only if the flag has this value. An assignment may find its value there.
            let changes = if is_listed { seen.flag == value } else { seen.flag != value };
            if !changes {
                return None;
            }
        }
        let pages =
            if is_listed { ledger::append(read, size, count, word, noise) } else { ledger::toggle(read) };
        let pages: Vec<_> = pages.into_iter().collect();
        let db_size = size.max(pages.last().map_or(0, |(page, _)| page.0));
        Some(Written { id, is_listed, pages, db_size })
    }

    /// Turns a transaction's pages into frames of the WAL.
    fn prepare(&self, files: &Files, header: IndexHeader, written: Written) -> Ready {
        let Written { pages, db_size, .. } = &written;
        let db_size = *db_size;

        let mut header = self.restart(files, header);
        let mut fresh = header.salts;
        if header.max_frame.0 == 0 && fresh == Salts::default() {
            fresh = Salts(self.world.rng(|rng| rng.number()).to_le_bytes());
        }
        let (mut appender, wal_header) = Appender::new(header, files.size, fresh, 0);
        if let Some(bytes) = wal_header {
            files.wal.write_all_at(&bytes, 0).unwrap();
        }
        let first = FrameNo(header.max_frame.0 + 1);
        let last = pages.len() - 1;
        let frames = pages.iter().enumerate().map(|(n, (page, image))| {
            let frame = appender.frame(*page, image, if n == last { db_size } else { 0 });
            (frame.offset, [&frame.header[..], image].concat())
        });
        let frames = frames.collect();
        header = appender.finish(db_size);
        Ready { written, frames, first, header }
    }

    /// Restarts the WAL if it is fully checkpointed and has no readers (`walRestartLog`).
    fn restart(&self, files: &Files, header: IndexHeader) -> IndexHeader {
        let region0 = files.holder.region(0).unwrap();
        let is_filled = header.max_frame.0 > 0 && wal_index::backfilled(region0) == header.max_frame;
        if !is_filled || !files.holder.try_lock(IndexLock::Readers).unwrap() {
            return header;
        }
        let salts = header.salts.next(self.world.rng(|rng| rng.number()) as u32);
        let restarted = IndexHeader { max_frame: FrameNo(0), salts, ..header };
        wal_index::publish(region0, &restarted);
        wal_index::reset_checkpoint_info(region0, FrameNo(0));
        files.holder.unlock(IndexLock::Readers);
        restarted
    }
}
