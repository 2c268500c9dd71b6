//! `quire recover`: makes a stopped survivor the only voter of its cluster.

use crate::args::{ConfirmArgs, RecoverArgs};
use anyhow::Context as _;
use nix::unistd::{setgid, setgroups, setuid};
use quire_node_engine::node::access::{Access, AccessError};
use quire_node_server::recover::Survivor;
use quire_node_terminal::confirm;
use quire_raft::DUMMY_LEADER;
use quire_raft::recover::RecoveryPlan;
use serde_json::{Value, json};
use std::path::Path;
use std::process::ExitCode;

const WITNESS_WARNING: &str = "this pair has a witness, so a node that has all commits takes over by itself: start it, and see \
                               `quire status`. If it waits for its peer, the archive is usually newer than this node, so \
                               restore from that (see `quire manual pair the-survivors-disk-is-lost`). To recover this node \
                               anyway, keep its peer off, and add --force";

/// Prints the plan, and executes it with `--yes` or a confirmation. Fails if the plan wasn't executed, except in a dry
/// run.
pub fn run(args: &RecoverArgs) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let Err(AccessError::Root { owner, group, .. }) = Access::check_user(&args.data_dir) else {
        return runtime.block_on(recover(args, &args.data_dir));
    };
    // The node could not open the files that root creates, and even a dry run may create some.
    let as_owner = || {
        // The owner may have no access to the directories above, as with a container's volume.
        std::env::set_current_dir(&args.data_dir)?;
        setgroups(&[])?;
        setgid(group.into())?;
        setuid(owner.into())?;
        runtime.block_on(recover(args, Path::new(".")))
    };
    let dir = args.data_dir.display();
    as_owner().with_context(|| format!("in {dir}, as its owner (setpriv --reuid {owner} --regid {group})"))
}

async fn recover(args: &RecoverArgs, dir: &Path) -> anyhow::Result<ExitCode> {
    let survivor = Survivor::open(dir, args.node_id).await?;
    let plan = survivor.recovery.plan().clone();
    if survivor.has_witness && !args.force {
        if !args.dry_run {
            survivor.recovery.cancel().await;
            anyhow::bail!(WITNESS_WARNING);
        }
        eprintln!("quire: warning: {WITNESS_WARNING}");
    }
    if !args.json {
        print(&plan, &survivor.cluster_id);
    }
    let prompts = !args.dry_run && !args.json && confirm::is_needed(ConfirmArgs { yes: args.yes });
    let is_confirmed =
        || confirm::ask("A recovery can't be undone.", Some(&plan.node_id.to_string())).is_ok();
    let done = if args.yes || prompts && is_confirmed() {
        Some(survivor.recovery.run().await?)
    } else {
        survivor.recovery.cancel().await;
        None
    };
    if args.json {
        let mut value = describe(&plan, &survivor.cluster_id);
        value["done"] = done.is_some().into();
        println!("{value}");
    } else if let Some(at) = done {
        println!("Done, as entry {at}. Start node {} as usual; it will lead by itself.", plan.node_id);
    } else {
        println!("Nothing was changed. To recover, run this again with --yes.");
    }
    Ok(if done.is_some() || args.dry_run { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn describe(plan: &RecoveryPlan, cluster: &str) -> Value {
    let abandoned_nodes: Vec<_> =
        plan.abandoned().map(|(id, peer)| json!({ "id": id.to_string(), "addr": peer.raft_addr })).collect();
    // The entry of a takeover has a dummy leader, and was written by its only voter.
    let leader = Some(&plan.last.leader).filter(|id| **id != DUMMY_LEADER).or(plan.voters.first());
    json!({
        "cluster_id": cluster,
        "node_id": plan.node_id.to_string(),
        "last": { "term": plan.last.term, "leader": leader, "index": plan.last.index },
        "commit_index": plan.committed,
        "diverged": plan.has_diverged,
        "lost_index": plan.lost,
        "new_term": plan.term,
        "voter_before": plan.voters.contains(&plan.node_id),
        "given_up": abandoned_nodes,
    })
}

fn print(plan: &RecoveryPlan, cluster: &str) {
    let RecoveryPlan { node_id, last, .. } = plan;
    println!("Node {node_id} will be the only voter of cluster {cluster}.");
    println!();
    println!("  its last entry        {} of term {}", last.index, last.term);
    match plan.committed {
        Some(index) => println!("  known as committed    up to {index}"),
        None => println!("  known as committed    nothing"),
    }
    for (id, peer) in plan.abandoned() {
        let role = if plan.voters.contains(&id) { "voter" } else { "read replica" };
        println!("  abandoned             node {id} at {} ({role})", peer.raft_addr);
    }
    if !plan.voters.contains(node_id) {
        println!("  note                  node {node_id} had no vote until now");
    }
    if plan.has_diverged {
        println!(
            "  warning               it has diverged: the others have another history, with commits of their own"
        );
    }
    if let Some(index) = plan.lost {
        println!(
            "  warning               its log was rolled back: it had acknowledged entries up to {index}"
        );
    }
    println!();
    println!(
        "What may be lost: every transaction after entry {} that the others committed; this node",
        last.index
    );
    println!("knows nothing of those. If another node has survived, run this command there too, and recover");
    println!("the one whose last entry has the greatest term, and of those the greatest index.");
    if plan.committed.is_none_or(|index| index < last.index) {
        let first = plan.committed.map_or(0, |index| index + 1);
        println!();
        println!(
            "What may appear: entries {first} to {} are not known to be committed. Recovery commits them. If the \
             others",
            last.index
        );
        println!(
            "have continued without them, an app may have been told that such a transaction was refused."
        );
    }
    println!();
    println!("The abandoned nodes must not run again: keep them stopped, remove their directories, and let");
    println!("the machines join again under new node ids. This cluster will reject the old nodes.");
    println!();
}
