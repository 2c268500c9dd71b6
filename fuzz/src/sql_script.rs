//! SQL scripts, split into statements. The splitter ends a statement at exactly the semicolons at which `sqlite3_complete`
//! reports a complete one. Text with a NUL is not compared: `sqlite3_complete` stops there, and a script may not contain one.

use quire_node_server::sql::splitter::Splitter;
use std::ffi::CString;

/// The offsets after which statements end.
fn ends(script: &[u8]) -> Vec<usize> {
    let mut splitter = Splitter::default();
    (1..=script.len()).filter(|end| splitter.feed(script[end - 1])).collect()
}

fn is_complete(text: &[u8]) -> bool {
    let text = CString::new(text).expect("there is no NUL");
    // SAFETY: the function reads a C string.
    unsafe { rusqlite::ffi::sqlite3_complete(text.as_ptr()) != 0 }
}

/// Checks one input.
pub fn run(data: &[u8]) {
    let script = &data[..data.len().min(4096)];
    let ends = ends(script);
    assert!(ends.is_sorted_by(|a, b| a < b) && ends.iter().all(|end| script[end - 1] == b';'));
    if script.contains(&0) {
        return;
    }
    let mut from = 0;
    for &end in &ends {
        let statement = &script[from..end];
        assert!(is_complete(statement), "{:?}", String::from_utf8_lossy(statement));
        for (at, _) in statement[..statement.len() - 1].iter().enumerate().filter(|(_, byte)| **byte == b';')
        {
            assert!(!is_complete(&statement[..=at]), "{:?}", String::from_utf8_lossy(&statement[..=at]));
        }
        from = end;
    }
    for (at, _) in script[from..].iter().enumerate().filter(|(_, byte)| **byte == b';') {
        let rest = &script[from..=from + at];
        assert!(!is_complete(rest), "{:?}", String::from_utf8_lossy(rest));
    }
}
