//! `quire changes`: the rows that each transaction has changed. It reads a time range from the archive, or
//! follows live changes until the database is dropped, and delivers them to standard output or a webhook.

mod batch;
mod lines;
mod live;
mod nodes;
mod position;
mod snapshot;
mod webhook;

use crate::args::ChangesArgs;
use anyhow::{Context as _, bail};
use lines::{LineHead, LineSink, Lines};
use live::Live;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nodes::FeedNodes;
use position::Position;
use quire_node_client::Client;
use quire_node_client::query::{escape, tables};
use quire_node_terminal::pipe::EXIT_BROKEN_PIPE;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::process::ExitCode;
use std::sync::mpsc::sync_channel;
use url::Url;
use webhook::Webhook;

/// Maximum number of lines buffered for a webhook.
const MAX_QUEUED_LINES: usize = 32;

/// Prints or sends changes as they happen.
pub(super) fn run(args: &ChangesArgs) -> anyhow::Result<ExitCode> {
    quire_node_util::name::check(&args.name)?;
    match args.to.as_deref() {
        Some(to) if to.contains("://") && !args.key.is_empty() => {
            bail!("--key only applies to archived changes: leave it out, or give a time with --to")
        }
        Some(to) if to.contains("://") => send(args, webhook::url(to)?)?,
        Some(_) if args.is_live() => {
            bail!("--follow and --snapshot have no end time: leave out --to, or give it a URL")
        }
        _ if args.secret_file.is_some() => bail!("--secret-file needs a webhook: give its URL with --to"),
        _ if args.webhook_name.is_some() => bail!("--name names a webhook: give its URL with --to"),
        None if args.is_live() => follow(args)?,
        to => print(args, to.unwrap_or("now"))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the changes between two points in time.
fn print(args: &ChangesArgs, to: &str) -> anyhow::Result<()> {
    let from = args.from.as_deref();
    let from = from.context("give --from -1h or --follow")?;
    let client = Client::with(&args.client)?;
    let key: String = args.key.iter().map(|value| format!("&key={}", escape(value))).collect();
    let (from, to) = (escape(from), escape(to));
    let path = format!("/db/changes?{}&from={from}&to={to}{key}&timeout=10m", base_query(args));
    let response = client.open_long(&path)?;
    let mut lines = Lines::new(response.into_body().into_reader());
    let mut out = io::stdout().lock();
    loop {
        let incomplete = || format!("{} did not send all changes", client.address());
        let (head, line) = lines.next().with_context(incomplete)?.with_context(incomplete)?;
        if let Some(why) = head.error {
            bail!("{}: {why}", client.address());
        }
        out.write_all(line)?;
        if head.is_mark() {
            return Ok(());
        }
    }
}

/// Prints new changes.
fn follow(args: &ChangesArgs) -> anyhow::Result<()> {
    exit_on_closed_output()?;
    let mut out = io::stdout().lock();
    let take: LineSink<'_> = &mut |_, line| Ok(out.write_all(line)?);
    let mut live = new_reader(args)?;
    deliver_initial(args, &mut live, take)?;
    live.follow(take)
}

/// Sends changes to a webhook, starting at its stored position.
fn send(args: &ChangesArgs, url: Url) -> anyhow::Result<()> {
    if args.name == position::DATABASE {
        bail!(
            "{} stores the webhooks' positions, so it can't have a webhook: sending each of its changes would cause another change",
            args.name
        );
    }
    let mut live = new_reader(args)?;
    let mut position = Position::find(live.nodes.clone(), args, &url)?;
    let webhook = Webhook::new(url, args.secret_file.as_deref(), &args.name, &live.nodes.id())?;
    live.advice = format!(
        "to begin again with all rows, add --snapshot to this command, then run: quire shell --db {} \"DELETE FROM webhook WHERE database = '{}' AND \
         target = '{}'\"",
        position::DATABASE,
        args.name,
        position.target().replace('\'', "''")
    );
    // Check the epoch even without a position: a supervisor may restart the command as soon as the position is
    // deleted.
    let starts_over = position.at.is_none() && (args.snapshot || args.from.is_some());
    (live.epoch, live.webhook) = (position.epoch()?.filter(|_| !starts_over), Some(position.clone()));
    // The requested tables may exist only in the changes that are still to be sent.
    let were_tables_validated = std::mem::replace(&mut live.tables_validated, true);
    live.latest_index()?;
    (live.last, live.tables_validated) = (position.at, were_tables_validated);
    let is_new = position.at.is_none();
    let (sender, lines) = sync_channel(MAX_QUEUED_LINES);
    let args = args.clone();
    let reader = std::thread::spawn(move || {
        let take: LineSink<'_> = &mut |head, line| Ok(sender.send((head.clone(), line.to_vec()))?);
        if is_new {
            deliver_initial(&args, &mut live, take)?;
        }
        live.follow(take)
    });
    webhook.send(&lines, &mut position)?;
    reader.join().unwrap_or_else(|_| bail!("the thread that reads the changes has panicked"))
}

/// Delivers what precedes the live changes: all rows, or changes from the archive.
fn deliver_initial(args: &ChangesArgs, live: &mut Live, take: LineSink<'_>) -> anyhow::Result<()> {
    if args.snapshot {
        // Open the feed first, so that the node retains all changes after the snapshot.
        let now = live.latest_index()?;
        let index = snapshot::read(&mut live.nodes, args, take)?;
        live.last = Some(index.max(now));
        return Ok(());
    }
    match args.from.as_deref().map(|from| (from, from.parse())) {
        None | Some(("now", _)) => {
            // Fix the start position now, so that no change is missed if the node fails before the next line.
            let now = live.latest_index()?;
            live.last = Some(now);
            take(&LineHead::mark(now), format!("{{\"index\":{now}}}\n").as_bytes())
        }
        Some((_, Ok(index))) => {
            live.last = Some(index);
            Ok(())
        }
        Some((point, _)) => live.read_archive(point, take),
    }
}

fn new_reader(args: &ChangesArgs) -> anyhow::Result<Live> {
    let advice = "start again with all rows (--snapshot)".into();
    Ok(Live {
        nodes: FeedNodes::from_args(&args.client)?,
        base_query: base_query(args),
        tables_validated: false,
        last: None,
        epoch: None,
        webhook: None,
        advice,
    })
}

fn base_query(args: &ChangesArgs) -> String {
    let exact = if args.exact { "&exact&blob_array" } else { "" };
    let allow_missing = if args.allow_missing { "&allow_missing" } else { "" };
    format!("db={}{}{exact}{allow_missing}", args.name, tables(&args.tables))
}

/// Exits when the reader of standard output is gone, even if there is nothing to print.
fn exit_on_closed_output() -> anyhow::Result<()> {
    let output = io::stdout().as_fd().try_clone_to_owned()?;
    let wait = move || {
        // A pipe without a reader reports POLLERR.
        while let Err(nix::errno::Errno::EINTR) =
            poll(&mut [PollFd::new(output.as_fd(), PollFlags::empty())], PollTimeout::NONE)
        {}
        std::process::exit(EXIT_BROKEN_PIPE.into());
    };
    std::thread::Builder::new().name("output".into()).spawn(wait)?;
    Ok(())
}
