//! Pages of a database, as a corrupt disk or archive may return them: 512 bytes each, followed by edits of three bytes each
//! (offset, value) that produce a second state. Comparing the states, in both directions, terminates in bounded memory.

use bytes::Bytes;
use quire_node_rowdiff::{Comparison, Pages, Parents, RowsError, ScanControl, Side, TablesAt, schema};

const SIZE: usize = 512;
/// A database of more pages only takes longer.
const MAX_PAGES: usize = 64;

struct Image(Vec<Bytes>);

impl Pages for Image {
    fn count(&self) -> u32 {
        self.0.len() as u32
    }

    fn read(&self, page: u32) -> Result<Bytes, RowsError> {
        self.0.get(page as usize - 1).cloned().ok_or(RowsError::Corrupt(page))
    }
}

/// Checks one input.
pub fn run(data: &[u8]) {
    let (pages, edits) = data.split_at(data.len() / SIZE * SIZE);
    if pages.len() > MAX_PAGES * SIZE {
        return;
    }
    let image = |bytes: &[u8]| Image(bytes.chunks_exact(SIZE).map(Bytes::copy_from_slice).collect());
    let (old, mut bytes, mut changed) = (image(pages), pages.to_vec(), Vec::new());
    for edit in edits.chunks_exact(3) {
        let at = usize::from(u16::from_le_bytes([edit[0], edit[1]]));
        if let Some(byte) = bytes.get_mut(at) {
            *byte = edit[2];
            changed.push((at / SIZE) as u32 + 1);
        }
    }
    let new = image(&bytes);
    let _ = compare(&old, &new, Some(&changed));
    let _ = compare(&new, &old, None);
}

fn compare(old: &Image, new: &Image, changed: Option<&[u32]>) -> Result<(), RowsError> {
    let (old, new) = (Side::new(old)?, Side::new(new)?);
    let (tables, new_tables) = (schema::tables(&old.schema()?)?, schema::tables(&new.schema()?)?);
    let mut parents = Parents::build(&old, &tables)?;
    let comparison = match changed {
        Some(changed) => {
            Comparison::new(TablesAt { side: &old, tables: &tables }, &new, changed, &mut parents)?
        }
        None => Comparison::of_all(&old, &new),
    };
    for pair in comparison.pairs(&tables, &new_tables)? {
        comparison.rows(&pair, &mut parents, |change| {
            assert!(change.before != change.after || pair.old != pair.new);
            Ok(ScanControl::Continue)
        })?;
    }
    Ok(())
}
