//! Extracts the code from the manual's pages.

use quire_tests::package_file;

/// A fenced code block.
pub(crate) struct Block {
    /// The word after the opening fence, such as `sh`; may be empty.
    pub(crate) language: String,
    /// The last heading before the block, without its `#`.
    pub(crate) heading: String,
    pub(crate) text: String,
}

/// Checks that `output` has each line that a `# prints:` comment in `commands` names.
pub(crate) fn assert_prints_as_promised(commands: &str, output: &str) {
    for (_, promised) in commands.lines().filter_map(|line| line.split_once("# prints: ")) {
        assert!(output.lines().any(|line| line == promised), "{commands}\nIt printed:\n{output}");
    }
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

    pub(crate) fn parse(text: &str) -> Page {
        let (mut blocks, mut prose) = (Vec::new(), String::new());
        let (mut lines, mut heading) = (text.lines(), "");
        while let Some(line) = lines.next() {
            if let Some(language) = line.trim_start().strip_prefix("```") {
                let body: Vec<_> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
                blocks.push(Block {
                    language: language.into(),
                    heading: heading.into(),
                    text: body.join("\n"),
                });
            } else {
                if line.starts_with('#') {
                    heading = line.trim_start_matches(['#', ' ']);
                }
                // Tables escape the pipes in their cells.
                prose.extend([&line.replace("\\|", "|"), " "]);
            }
        }
        Page { blocks, spans: prose.split('`').skip(1).step_by(2).map(str::to_owned).collect() }
    }
}
