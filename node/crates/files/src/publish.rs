//! Writes a cut to the database, in one transaction. A file keeps its row for as long as it keeps its inode, so a rename
//! changes one row, whatever is below it.

use super::cut::{CutEntry, SeenExtents, SeenFile};
use super::index::{Index, Indexed};
use super::root::Root;
use super::torn;
use super::transaction::FileTransaction;
use super::version::StoredFile;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

/// A cut, compared with the index.
struct Publication<'a> {
    index: &'a Index,
    seen: &'a BTreeMap<PathBuf, CutEntry>,
    present: BTreeMap<&'a Path, &'a SeenFile>,
    /// The old name of each file that keeps its row, and the reverse.
    sources: HashMap<&'a Path, PathBuf>,
    targets: HashMap<PathBuf, &'a Path>,
}

/// Changes the rows of a directory. Returns the changes of its index, which apply once that has committed.
pub(super) fn publish(
    root: &Root,
    seen: &BTreeMap<PathBuf, CutEntry>,
    transaction: &mut FileTransaction<'_>,
) -> anyhow::Result<BTreeMap<PathBuf, Option<Indexed>>> {
    let (index, table) = (&root.index, transaction.table);
    let publication = Publication::new(index, seen);
    let old_row = |name: &Path| publication.sources.get(name).and_then(|source| index.get(source));
    // The file whose content another one has may change or go.
    let mut copies = HashMap::new();
    for (name, file) in &publication.present {
        if let SeenExtents::Stored(id) = file.extents
            && old_row(name).is_none_or(|old| old.file.id != id)
        {
            copies.insert(name, table.extents(id, 0)?);
        }
    }
    let mut updates: BTreeMap<PathBuf, Option<Indexed>> = BTreeMap::new();
    for (name, old) in publication.deleted() {
        transaction.progress.advance()?;
        table.remove_node(old.file.id, transaction.begin()?)?;
        updates.insert(name, None);
    }
    updates.extend(publication.targets.keys().map(|source| (source.clone(), None)));
    for (name, seen) in &publication.present {
        transaction.progress.advance()?;
        let indexed_parent = |name: &Path| Some(index.get(name.parent()?)?.file.id);
        let updated_parent = name.parent().and_then(|parent| updates.get(parent)?.as_ref());
        let parent = updated_parent.map(|parent| parent.file.id).or_else(|| indexed_parent(name));
        let (source, old) = (publication.sources.get(name), old_row(name).map(|old| old.file));
        let is_in_place =
            source.is_some_and(|it| it.file_name() == name.file_name() && indexed_parent(it) == parent);
        let (id, seq) = old.as_ref().map_or((0, 0), |old| (old.id, old.seq));
        let mut file = StoredFile { id, seq, attributes: seen.attributes.clone(), content: seen.content };
        if !is_in_place || old.as_ref() != Some(&file) {
            file.seq = transaction.begin()?;
            file.id = table.set_node(parent, name.file_name().unwrap_or(OsStr::new(&root.label)), &file)?;
        }
        let extents =
            if let SeenExtents::New(extents) = &seen.extents { Some(extents) } else { copies.get(name) };
        match extents {
            Some(extents) if old.is_none_or(|old| old.content != file.content) => {
                table.set_extents(file.id, extents, file.seq)?;
            }
            // The same content may have been staged in other pieces.
            Some(extents) if !extents.is_empty() => transaction.list_staged()?,
            _ => {}
        }
        updates.insert(name.to_path_buf(), Some(Indexed { fingerprint: seen.fingerprint, file }));
    }
    let mut files = Vec::new();
    for (name, seen) in &publication.present {
        if let Some(Some(updated)) = updates.get(*name) {
            files.push((&updated.file, seen.consistency));
        }
    }
    torn::update_marks(&files, transaction)?;
    Ok(updates)
}

impl<'a> Publication<'a> {
    fn new(index: &'a Index, seen: &'a BTreeMap<PathBuf, CutEntry>) -> Publication<'a> {
        let is_directory = |name: &Path| match seen.get(name) {
            Some(CutEntry::Present(file)) => file.attributes.is_dir(),
            Some(CutEntry::Absent) => false,
            Some(CutEntry::Hidden) | None => index.get(name).is_some_and(|it| it.file.attributes.is_dir()),
        };
        let present = seen.iter().filter_map(|(name, entry)| match entry {
            CutEntry::Present(file) if name.ancestors().skip(1).all(is_directory) => {
                Some((name.as_path(), &**file))
            }
            _ => None,
        });
        let (sources, targets) = Default::default();
        let mut publication = Publication { index, seen, present: present.collect(), sources, targets };
        let has_inode = |name: &Path, file: &SeenFile| {
            // The top directory keeps its row even if it is replaced.
            name.parent().is_none()
                || index.get(name).is_some_and(|it| it.fingerprint.inode == file.fingerprint.inode)
        };
        publication.assign(|name, file| Vec::from_iter(has_inode(name, file).then(|| name.to_owned())));
        publication.assign(|_, file| index.names_of(file.fingerprint.inode));
        publication.assign(|name, _| vec![name.to_owned()]);
        publication
    }

    /// Gives each file without a row that of the first of its `candidates` that is free.
    fn assign(&mut self, candidates: impl Fn(&Path, &SeenFile) -> Vec<PathBuf>) {
        for (&name, file) in &self.present {
            let is_free = |source: &PathBuf| {
                self.has_changed(source)
                    && !self.targets.contains_key(source)
                    && self
                        .index
                        .get(source)
                        .is_some_and(|it| it.file.attributes.kind() == file.attributes.kind())
            };
            if !self.sources.contains_key(name)
                && let Some(source) = candidates(name, file).into_iter().find(is_free)
            {
                self.targets.insert(source.clone(), name);
                self.sources.insert(name, source);
            }
        }
    }

    fn has_changed(&self, name: &Path) -> bool {
        matches!(self.seen.get(name), Some(CutEntry::Absent | CutEntry::Present(_)))
    }

    /// The rows that no file keeps. What is skipped goes with its directory.
    fn deleted(&self) -> Vec<(PathBuf, Indexed)> {
        let stays = |name: &Path| self.targets.get(name) == Some(&name);
        let (mut vacated, mut deleted) = (BTreeSet::new(), Vec::new());
        for top in self.seen.keys().filter(|name| self.has_changed(name) && !stays(name)) {
            for name in if vacated.contains(top) { Vec::new() } else { self.index.names_at(top) } {
                if !stays(&name) && (name == *top || name.parent().is_some_and(|it| vacated.contains(it))) {
                    let old = self.index.get(&name).filter(|_| !self.targets.contains_key(&name));
                    deleted.extend(old.map(|old| (name.clone(), old)));
                    vacated.insert(name);
                }
            }
        }
        deleted
    }
}
