//! Encodes and decodes each message; the layouts are in the module documentation of [`super`].

use super::{
    COMMIT_PREFIX, Cause, ClaimState, Counterpart, FileOperation, FlushState, Hello, HistoricalState,
    NodeStatus, Outcome, Overlap, Pipelining, ProductVersion, ReadGoal, Refusal, RefusalCode, Request,
    Response, Turn, UndecidedPages, UnsupportedVersion, VERSION, WalTarget, Welcome, commit_buffer,
    finish_commit, finish_part, finish_submit, frame,
};
use crate::format::transaction::TxnId;
use crate::format::wal::Salts;
use crate::format::wal_index::IndexHeader;
use crate::format::{FormatError, FrameNo, PageNo, PageSize};

/// The flag of Hello that only extensions before 0.4.0 lack.
const ALWAYS_SET: u8 = 64;
/// The flags that make a Release a Version.
const IS_VERSION: u8 = 2;

/// Reads the fields of a message in order.
struct Reader<'a> {
    what: &'static str,
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn take(&mut self, n: usize) -> Result<&'a [u8], FormatError> {
        let taken = self.bytes.get(self.at..self.at.saturating_add(n));
        let taken = taken.ok_or_else(|| self.err(format!("{} bytes, too short", self.bytes.len())))?;
        self.at += n;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], FormatError> {
        let mut out = [0; N];
        out.copy_from_slice(self.take(N)?);
        Ok(out)
    }

    fn u8(&mut self) -> Result<u8, FormatError> {
        Ok(self.array::<1>()?[0])
    }

    fn u16(&mut self) -> Result<u16, FormatError> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    fn u32(&mut self) -> Result<u32, FormatError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    fn u64(&mut self) -> Result<u64, FormatError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    fn string(&mut self) -> Result<String, FormatError> {
        let len = self.u16()?;
        let bytes = self.take(usize::from(len))?;
        String::from_utf8(bytes.to_vec()).map_err(|_| self.err("a string is not UTF-8".into()))
    }

    /// Reads a Report or Summary, after its kind byte.
    fn json(&mut self) -> Result<String, FormatError> {
        self.zeros(3)?;
        let size = self.u32()? as usize;
        String::from_utf8(self.take(size)?.to_vec()).map_err(|_| self.err("JSON is not UTF-8".into()))
    }

    fn zeros(&mut self, n: usize) -> Result<(), FormatError> {
        if self.take(n)?.iter().any(|&b| b != 0) {
            return Err(self.err("reserved bytes are not zero".into()));
        }
        Ok(())
    }

    fn version(&mut self) -> Result<ProductVersion, FormatError> {
        Ok(ProductVersion(self.u16()?, self.u16()?, self.u16()?))
    }

    fn target(&mut self) -> Result<WalTarget, FormatError> {
        Ok(WalTarget { salts: Salts(self.array()?), frame: FrameNo(self.u32()?) })
    }

    /// A wal-index header; `None` if it is all zeros.
    fn header(&mut self) -> Result<Option<IndexHeader>, FormatError> {
        let mut words = [0; 12];
        for word in &mut words {
            *word = self.u32()?;
        }
        match IndexHeader::from_words(&words) {
            Some(header) if header.to_words() == words => Ok(Some(header)),
            None if words == [0; 12] => Ok(None),
            _ => Err(self.err("invalid wal-index header".into())),
        }
    }

    /// Reads a Turn, after its kind byte.
    fn turn(&mut self) -> Result<Turn, FormatError> {
        let is_published = self.u8()? & 1 != 0;
        self.zeros(2)?;
        let (pages, token, base) = (self.u32()?, self.u64()?, self.u64()?);
        let tip = Some(TxnId(self.array()?)).filter(|id| *id != TxnId::default());
        let header = self.header()?.ok_or_else(|| self.err("a turn without a wal-index header".into()))?;
        let (count, size) = (self.u32()? as usize, self.u32()? as usize);
        let (numbers, _) = self.take(count.saturating_mul(4))?.as_chunks();
        let numbers: Vec<_> = numbers.iter().map(|bytes| PageNo(u32::from_le_bytes(*bytes))).collect();
        if size.checked_rem(count).unwrap_or(size) != 0 || !numbers.is_sorted_by(|a, b| a < b) {
            return Err(self.err("the undecided pages are not ascending, or differ in size".into()));
        }
        let undecided = UndecidedPages { numbers, images: self.take(size)?.to_vec() };
        Ok(Turn { token, base, pages, tip, is_published, header, undecided })
    }

    fn end(&self) -> Result<(), FormatError> {
        if self.at != self.bytes.len() {
            return Err(self.err(format!("{} trailing bytes", self.bytes.len() - self.at)));
        }
        Ok(())
    }

    fn err(&self, reason: String) -> FormatError {
        FormatError::new(self.what, self.at as u64, reason)
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    let mut end = text.len().min(2000);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    out.extend_from_slice(&(end as u16).to_le_bytes());
    out.extend_from_slice(&text.as_bytes()[..end]);
}

fn put_json(out: &mut Vec<u8>, kind: u8, json: &str) {
    out.extend_from_slice(&[kind, 0, 0, 0]);
    out.extend_from_slice(&(json.len() as u32).to_le_bytes());
    out.extend_from_slice(json.as_bytes());
}

fn put_version(out: &mut Vec<u8>, ProductVersion(major, minor, patch): ProductVersion) {
    out.extend([major, minor, patch].into_iter().flat_map(u16::to_le_bytes));
}

fn put_target(out: &mut Vec<u8>, target: &WalTarget) {
    out.extend_from_slice(&target.salts.0);
    out.extend_from_slice(&target.frame.0.to_le_bytes());
}

fn put_header(out: &mut Vec<u8>, header: Option<IndexHeader>) {
    out.extend(header.map_or([0; 12], IndexHeader::to_words).into_iter().flat_map(u32::to_le_bytes));
}

fn put_turn(out: &mut Vec<u8>, turn: &Turn) {
    let UndecidedPages { numbers, images } = &turn.undecided;
    out.reserve(128 + 4 * numbers.len() + images.len());
    out.extend_from_slice(&[12, turn.is_published.into(), 0, 0]);
    out.extend_from_slice(&turn.pages.to_le_bytes());
    out.extend_from_slice(&turn.token.to_le_bytes());
    out.extend_from_slice(&turn.base.to_le_bytes());
    out.extend_from_slice(&turn.tip.unwrap_or_default().0);
    put_header(out, Some(turn.header));
    out.extend_from_slice(&(numbers.len() as u32).to_le_bytes());
    out.extend_from_slice(&(images.len() as u32).to_le_bytes());
    out.extend(numbers.iter().flat_map(|page| page.0.to_le_bytes()));
    out.extend_from_slice(images);
}

impl Request {
    /// Encodes the message with its length prefix. A Commit is built by [`finish_commit`], a Part by [`finish_part`].
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; 4];
        match self {
            Request::Hello(hello) | Request::File(_, hello) => {
                let flags = u8::from(hello.create)
                    | u8::from(hello.read_only) << 1
                    | u8::from(hello.can_pipeline) << 2
                    | u8::from(hello.can_confirm) << 3
                    | ALWAYS_SET
                    | u8::from(hello.defers_confirmation) << 7
                    | if let Request::File(operation, _) = self { *operation as u8 } else { 0 };
                out.extend_from_slice(&[1, flags]);
                out.extend_from_slice(&VERSION.to_le_bytes());
                out.extend_from_slice(&hello.pid.to_le_bytes());
                out.extend_from_slice(&hello.page_size.map_or(0, PageSize::get).to_le_bytes());
                out.extend_from_slice(&hello.directory.0.to_le_bytes());
                out.extend_from_slice(&hello.directory.1.to_le_bytes());
                put_string(&mut out, &hello.name);
            }
            Request::Version(version) => {
                out.extend_from_slice(&[4, IS_VERSION, 0, 0, 0, 0, 0, 0]);
                put_version(&mut out, *version);
                out.extend_from_slice(&[0, 0]);
            }
            Request::Acquire { wait_ms } => {
                out.extend_from_slice(&[2, 0, 0, 0]);
                out.extend_from_slice(&wait_ms.to_le_bytes());
            }
            Request::Commit { token, target } => {
                return finish_commit(commit_buffer(0), *token, target);
            }
            Request::Part { token } => return finish_part(commit_buffer(0), *token),
            Request::Release { token, linger } => {
                out.extend_from_slice(&[4, u8::from(*linger), 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&token.to_le_bytes());
            }
            Request::Resolve { base, target, id } => {
                out.extend_from_slice(&[5, 0, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&base.to_le_bytes());
                put_target(&mut out, target);
                out.extend_from_slice(&id.0);
            }
            Request::Read { goal, wait_ms } => {
                let (tag, argument) = match goal {
                    ReadGoal::Index(index) => (0, *index),
                    ReadGoal::Newest => (1, 0),
                    ReadGoal::Age(ms) => (2, u64::from(*ms)),
                };
                out.extend_from_slice(&[7, tag, 0, 0]);
                out.extend_from_slice(&wait_ms.to_le_bytes());
                out.extend_from_slice(&argument.to_le_bytes());
            }
            Request::Status => out.push(8),
            Request::IsConfirmed => out.push(23),
            Request::Heartbeats => out.push(24),
            Request::Output => out.push(25),
            Request::Claim { app, address } => {
                out.push(9);
                put_string(&mut out, app);
                put_string(&mut out, address);
            }
            Request::UseClaim { claim } => {
                out.extend_from_slice(&[10, 0, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&claim.to_le_bytes());
            }
            Request::Historical { wait_ms, name, at } => {
                out.extend_from_slice(&[11, 0, 0, 0]);
                out.extend_from_slice(&wait_ms.to_le_bytes());
                put_string(&mut out, name);
                put_string(&mut out, at);
            }
            Request::Page { page } => {
                out.extend_from_slice(&[12, 0, 0, 0]);
                out.extend_from_slice(&page.0.to_le_bytes());
            }
            Request::Report(json) => put_json(&mut out, 14, json),
            Request::Begin { wait_ms, reserves, overlap } => {
                out.extend_from_slice(&[15, u8::from(*reserves), *overlap as u8, 0]);
                out.extend_from_slice(&wait_ms.to_le_bytes());
            }
            Request::Submit { token, drains } => return finish_submit(commit_buffer(0), *token, *drains),
            Request::Await { base, id } => {
                out.extend_from_slice(&[17, 0, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&base.to_le_bytes());
                out.extend_from_slice(&id.0);
            }
            Request::Confirm { token } => {
                out.extend_from_slice(&[18, 0, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&token.to_le_bytes());
            }
            Request::CatchUp { databases } => {
                out.push(19);
                put_string(&mut out, databases);
            }
            Request::Resume { token, wait_ms } => {
                out.extend_from_slice(&[20, 0, 0, 0]);
                out.extend_from_slice(&wait_ms.to_le_bytes());
                out.extend_from_slice(&token.to_le_bytes());
            }
            Request::Files { claim, database } => {
                out.extend_from_slice(&[21, 0, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&claim.to_le_bytes());
                put_string(&mut out, database);
            }
            Request::Flushed(state) => {
                let (tag, why) = match state {
                    FlushState::Done => (0, ""),
                    FlushState::Running => (1, ""),
                    FlushState::Failed(why) => (2, why.as_str()),
                };
                out.extend_from_slice(&[22, tag]);
                put_string(&mut out, why);
            }
            Request::Reserve { wait_ms } => {
                out.extend_from_slice(&[13, 0, 0, 0]);
                out.extend_from_slice(&wait_ms.to_le_bytes());
            }
        }
        frame(out)
    }

    /// Decodes a message without its length prefix. The transaction of a Commit or Part is checked by
    /// [`super::commit_transaction`].
    pub fn decode(bytes: &[u8]) -> Result<Request, FormatError> {
        let mut r = Reader { what: "gate request", bytes, at: 0 };
        let request = match r.u8()? {
            1 => {
                let flags = r.u8()?;
                let version = r.u16()?;
                if version != VERSION {
                    return Err(r.err(format!(
                        "the app speaks gate protocol {version}, this node {VERSION}: use the libquire_vfs \
                         that came with the node"
                    )));
                }
                if flags & ALWAYS_SET == 0 {
                    let error = UnsupportedVersion { program: Counterpart::Extension, version: None };
                    return Err(r.err(error.to_string()));
                }
                let pid = r.u32()?;
                let page_size = match r.u32()? {
                    0 => None,
                    n => {
                        Some(PageSize::new(n).ok_or_else(|| r.err(format!("{n} is not a valid page size")))?)
                    }
                };
                let directory = (r.u64()?, r.u64()?);
                let name = r.string()?;
                let [create, read_only, can_pipeline, can_confirm, defers_confirmation] =
                    [1, 2, 4, 8, 128].map(|bit| flags & bit != 0);
                let hello = Hello {
                    create,
                    read_only,
                    can_pipeline,
                    can_confirm,
                    defers_confirmation,
                    pid,
                    page_size,
                    directory,
                    name,
                };
                match [FileOperation::Reserve, FileOperation::Checkpoint]
                    .into_iter()
                    .find(|it| flags & *it as u8 != 0)
                {
                    Some(operation) => Request::File(operation, hello),
                    None => Request::Hello(hello),
                }
            }
            2 => {
                r.zeros(3)?;
                Request::Acquire { wait_ms: r.u32()? }
            }
            3 => {
                r.zeros(7)?;
                let (token, target) = (r.u64()?, r.target()?);
                r.zeros(COMMIT_PREFIX - 28)?;
                return Ok(Request::Commit { token, target });
            }
            4 => {
                let flags = r.u8()?;
                r.zeros(6)?;
                if flags == IS_VERSION {
                    let version = r.version()?;
                    r.zeros(2)?;
                    Request::Version(version)
                } else {
                    Request::Release { token: r.u64()?, linger: flags & 1 != 0 }
                }
            }
            5 => {
                r.zeros(7)?;
                let (base, target) = (r.u64()?, r.target()?);
                Request::Resolve { base, target, id: TxnId(r.array()?) }
            }
            6 => {
                r.zeros(7)?;
                let token = r.u64()?;
                r.zeros(COMMIT_PREFIX - 16)?;
                return Ok(Request::Part { token });
            }
            7 => {
                let tag = r.u8()?;
                r.zeros(2)?;
                let (wait_ms, argument) = (r.u32()?, r.u64()?);
                let goal = match (tag, u32::try_from(argument)) {
                    (0, _) => ReadGoal::Index(argument),
                    (1, Ok(0)) => ReadGoal::Newest,
                    (2, Ok(ms)) => ReadGoal::Age(ms),
                    _ => return Err(r.err(format!("invalid read goal: {tag}, {argument}"))),
                };
                Request::Read { goal, wait_ms }
            }
            8 => Request::Status,
            23 => Request::IsConfirmed,
            24 => Request::Heartbeats,
            25 => Request::Output,
            9 => Request::Claim { app: r.string()?, address: r.string()? },
            10 => {
                r.zeros(7)?;
                Request::UseClaim { claim: r.u64()? }
            }
            11 => {
                r.zeros(3)?;
                Request::Historical { wait_ms: r.u32()?, name: r.string()?, at: r.string()? }
            }
            12 => {
                r.zeros(3)?;
                Request::Page { page: PageNo(r.u32()?) }
            }
            13 => {
                r.zeros(3)?;
                Request::Reserve { wait_ms: r.u32()? }
            }
            14 => Request::Report(r.json()?),
            15 => {
                let reserves = r.u8()? & 1 != 0;
                let overlap = match r.u8()? {
                    0 => Overlap::BySetting,
                    1 => Overlap::Always,
                    2 => Overlap::Never,
                    n => return Err(r.err(format!("unknown overlap {n}"))),
                };
                r.zeros(1)?;
                Request::Begin { wait_ms: r.u32()?, reserves, overlap }
            }
            16 => {
                let drains = r.u8()? & 1 != 0;
                r.zeros(6)?;
                let token = r.u64()?;
                r.zeros(COMMIT_PREFIX - 16)?;
                return Ok(Request::Submit { token, drains });
            }
            17 => {
                r.zeros(7)?;
                Request::Await { base: r.u64()?, id: TxnId(r.array()?) }
            }
            18 => {
                r.zeros(7)?;
                Request::Confirm { token: r.u64()? }
            }
            19 => Request::CatchUp { databases: r.string()? },
            20 => {
                r.zeros(3)?;
                Request::Resume { wait_ms: r.u32()?, token: r.u64()? }
            }
            21 => {
                r.zeros(7)?;
                Request::Files { claim: r.u64()?, database: r.string()? }
            }
            22 => Request::Flushed(match (r.u8()?, r.string()?) {
                (0, why) if why.is_empty() => FlushState::Done,
                (1, why) if why.is_empty() => FlushState::Running,
                (2, why) => FlushState::Failed(why),
                (tag, _) => return Err(r.err(format!("invalid state of a flush: {tag}"))),
            }),
            kind => return Err(r.err(format!("unknown kind {kind}"))),
        };
        r.end()?;
        Ok(request)
    }
}

impl Response {
    /// Encodes the message with its length prefix.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; 4];
        match self {
            Response::Welcome(welcome) => {
                out.extend_from_slice(&[1, welcome.pipelining as u8 | u8::from(welcome.can_confirm) << 2]);
                out.extend_from_slice(&VERSION.to_le_bytes());
                out.extend_from_slice(&welcome.page_size.get().to_le_bytes());
                out.extend_from_slice(&welcome.node_id.to_le_bytes());
                out.extend_from_slice(&welcome.commit_deadline_ms.to_le_bytes());
                out.extend_from_slice(&welcome.max_transaction.to_le_bytes());
                out.extend_from_slice(&welcome.wal_limit.to_le_bytes());
                out.extend_from_slice(&welcome.part_bytes.to_le_bytes());
                if let Some(version) = welcome.version {
                    put_version(&mut out, version);
                }
            }
            Response::Refused(refusal) => {
                out.extend_from_slice(&[2, refusal.code as u8 | (refusal.cause as u8) << 4]);
                put_string(&mut out, &refusal.message);
            }
            Response::Granted { token, base, pages } => {
                out.extend_from_slice(&[3, 0, 0, 0]);
                out.extend_from_slice(&pages.to_le_bytes());
                out.extend_from_slice(&token.to_le_bytes());
                out.extend_from_slice(&base.to_le_bytes());
            }
            Response::Outcome(outcome) => {
                let (tag, index, message) = match outcome {
                    Outcome::Committed(index) => (0, *index, ""),
                    Outcome::Refused(why) => (1, 0, why.as_str()),
                    Outcome::Unknown(why) => (2, 0, why.as_str()),
                };
                out.extend_from_slice(&[4, tag, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&index.to_le_bytes());
                put_string(&mut out, message);
            }
            Response::PartAccepted { sequence } => {
                out.extend_from_slice(&[5, 0, 0, 0]);
                out.extend_from_slice(&sequence.to_le_bytes());
            }
            Response::Reached { index, age_ms } => {
                out.extend_from_slice(&[6, 0, 0, 0]);
                out.extend_from_slice(&age_ms.to_le_bytes());
                out.extend_from_slice(&index.to_le_bytes());
            }
            Response::Status(NodeStatus { index, leader, checksum, json }) => {
                let (id, address) = leader.as_ref().map_or((0, ""), |(id, address)| (*id, address.as_str()));
                out.extend_from_slice(&[7, 0, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&index.to_le_bytes());
                out.extend_from_slice(&id.to_le_bytes());
                put_string(&mut out, address);
                put_string(&mut out, checksum);
                put_string(&mut out, json);
            }
            Response::Claim(state) => {
                let (tag, number, text) = match state {
                    ClaimState::StandsBy { node, address } => (0, node.unwrap_or_default(), address.as_str()),
                    ClaimState::Holds(claim) => (1, *claim, ""),
                    ClaimState::Lost(why) => (2, 0, why.as_str()),
                };
                out.extend_from_slice(&[8, tag, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&number.to_le_bytes());
                put_string(&mut out, text);
            }
            Response::Historical(HistoricalState { page_size, pages, index, time }) => {
                out.extend_from_slice(&[9, 0, 0, 0]);
                out.extend_from_slice(&page_size.get().to_le_bytes());
                out.extend_from_slice(&pages.to_le_bytes());
                out.extend_from_slice(&index.to_le_bytes());
                out.extend_from_slice(&time.to_le_bytes());
            }
            Response::Page(image) => {
                out.extend_from_slice(&[10, 0, 0, 0]);
                out.extend_from_slice(&(image.len() as u32).to_le_bytes());
                out.extend_from_slice(image);
            }
            Response::Summary(json) => put_json(&mut out, 11, json),
            Response::Turn(turn) => put_turn(&mut out, turn),
            Response::Published { index, header } => {
                out.extend_from_slice(&[13, 0, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&index.to_le_bytes());
                put_header(&mut out, *header);
            }
            Response::Confirmed => out.push(14),
            Response::Flush => out.push(15),
            Response::Waiting => out.push(16),
            Response::Publishing => out.push(17),
        }
        frame(out)
    }

    /// Decodes a message without its length prefix.
    pub fn decode(bytes: &[u8]) -> Result<Response, FormatError> {
        let mut r = Reader { what: "gate response", bytes, at: 0 };
        let response = match r.u8()? {
            1 => {
                let features = r.u8()?;
                let pipelining = match features & !4 {
                    0 => Pipelining::Unsupported,
                    1 => Pipelining::Off,
                    2 => Pipelining::On,
                    n => return Err(r.err(format!("unknown pipelining mode {n}"))),
                };
                let version = r.u16()?;
                if version != VERSION {
                    return Err(r.err(format!(
                        "the node speaks gate protocol {version}, this VFS {VERSION}: use the libquire_vfs that \
                         came with the node"
                    )));
                }
                let size = r.u32()?;
                let page_size =
                    PageSize::new(size).ok_or_else(|| r.err(format!("{size} is not a valid page size")))?;
                // Fields are read in wire order.
                Response::Welcome(Welcome {
                    page_size,
                    node_id: r.u64()?,
                    commit_deadline_ms: r.u32()?,
                    max_transaction: r.u64()?,
                    wal_limit: r.u64()?,
                    part_bytes: r.u32()?,
                    pipelining,
                    can_confirm: features & 4 != 0,
                    version: if r.at < bytes.len() { Some(r.version()?) } else { None },
                })
            }
            2 => {
                let byte = r.u8()?;
                let known = RefusalCode::from_byte(byte & 15).zip(Cause::ALL.get(usize::from(byte >> 4)));
                let (code, &cause) = known.ok_or_else(|| r.err("unknown refusal code".into()))?;
                Response::Refused(Refusal { code, cause, message: r.string()? })
            }
            3 => {
                r.zeros(3)?;
                let pages = r.u32()?;
                Response::Granted { pages, token: r.u64()?, base: r.u64()? }
            }
            4 => {
                let tag = r.u8()?;
                r.zeros(6)?;
                let index = r.u64()?;
                let message = r.string()?;
                Response::Outcome(match tag {
                    0 => Outcome::Committed(index),
                    1 => Outcome::Refused(message),
                    2 => Outcome::Unknown(message),
                    n => return Err(r.err(format!("unknown outcome {n}"))),
                })
            }
            5 => {
                r.zeros(3)?;
                Response::PartAccepted { sequence: r.u32()? }
            }
            6 => {
                r.zeros(3)?;
                let age_ms = r.u32()?;
                Response::Reached { index: r.u64()?, age_ms }
            }
            7 => {
                r.zeros(7)?;
                let (index, id) = (r.u64()?, r.u64()?);
                let (address, checksum, json) = (r.string()?, r.string()?, r.string()?);
                let leader = (id != 0).then_some((id, address));
                Response::Status(NodeStatus { index, leader, checksum, json })
            }
            8 => {
                let tag = r.u8()?;
                r.zeros(6)?;
                let (number, text) = (r.u64()?, r.string()?);
                Response::Claim(match tag {
                    0 => ClaimState::StandsBy { node: Some(number).filter(|&id| id != 0), address: text },
                    1 => ClaimState::Holds(number),
                    2 => ClaimState::Lost(text),
                    n => return Err(r.err(format!("unknown claim state {n}"))),
                })
            }
            9 => {
                r.zeros(3)?;
                let size = r.u32()?;
                let page_size =
                    PageSize::new(size).ok_or_else(|| r.err(format!("{size} is not a valid page size")))?;
                Response::Historical(HistoricalState {
                    page_size,
                    pages: r.u32()?,
                    index: r.u64()?,
                    time: r.u64()?,
                })
            }
            10 => {
                r.zeros(3)?;
                let size = r.u32()? as usize;
                Response::Page(r.take(size)?.to_vec())
            }
            11 => Response::Summary(r.json()?),
            12 => Response::Turn(r.turn()?),
            13 => {
                r.zeros(7)?;
                Response::Published { index: r.u64()?, header: r.header()? }
            }
            14 => Response::Confirmed,
            15 => Response::Flush,
            16 => Response::Waiting,
            17 => Response::Publishing,
            kind => return Err(r.err(format!("unknown kind {kind}"))),
        };
        r.end()?;
        Ok(response)
    }
}
