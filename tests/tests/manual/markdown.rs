//! Extracts the code from the manual's pages.

use quire_tests::package_file;

/// A fenced code block.
pub(crate) struct Block {
    /// The word after the opening fence, such as `sh`; may be empty.
    pub(crate) language: String,
    pub(crate) text: String,
}

pub(crate) struct Page {
    pub(crate) blocks: Vec<Block>,
    /// The inline code spans, each on one line.
    pub(crate) spans: Vec<String>,
}

impl Page {
    /// Reads a page by its path in the repository.
    pub(crate) fn read(path: &str) -> Page {
        Page::parse(&std::fs::read_to_string(package_file("..").join(path)).unwrap())
    }

    fn parse(text: &str) -> Page {
        let (mut blocks, mut prose) = (Vec::new(), String::new());
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            if let Some(language) = line.trim_start().strip_prefix("```") {
                let body: Vec<_> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
                blocks.push(Block { language: language.into(), text: body.join("\n") });
            } else {
                // Tables escape the pipes in their cells.
                prose.extend([&line.replace("\\|", "|"), " "]);
            }
        }
        Page { blocks, spans: prose.split('`').skip(1).step_by(2).map(str::to_owned).collect() }
    }
}
