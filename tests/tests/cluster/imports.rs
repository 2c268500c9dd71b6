//! `quire db import` handles text files as common programs save them: it imports them correctly or not at all.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::TestCluster;
use quire_tests::http::{get, ok, post, request};
use quire_tests::programs;
use serde_json::{Value, json};
use std::io::Write;
use std::process::{Command, Stdio};

/// Imports files and queries the results.
struct Importer {
    test: TestCluster,
    /// The node that gets the requests.
    node: u64,
}

impl Importer {
    /// Starts a cluster. With more than one node, requests go to a follower.
    fn start(nodes: u64) -> Importer {
        let test = TestCluster::start(nodes, &[]);
        let (leader, followers) = test.roles();
        Importer { test, node: followers.first().copied().unwrap_or(leader) }
    }

    fn address(&self) -> &str {
        &self.test.node(self.node).http
    }

    fn write(&self, name: &str, bytes: &[u8]) -> String {
        let path = self.test.dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn import(&self, name: &str, bytes: &[u8], flags: &[&str]) -> Value {
        let path = self.write(name, bytes);
        let done = quire_json(&[&["db", "import", &path, "--http-addr", self.address()], flags].concat());
        done["loaded"][0].clone()
    }

    fn fails(&self, name: &str, bytes: &[u8], flags: &[&str]) -> String {
        let path = self.write(name, bytes);
        let printed = quire_fails(&[&["db", "import", &path, "--http-addr", self.address()], flags].concat());
        assert_eq!(printed.lines().count(), 1, "{printed}");
        printed
    }

    fn rows(&self, sql: &str) -> Value {
        let response = post(self.address(), "/db/query?exact", &json!([sql]).to_string());
        assert!(response.is_done(), "{sql}: {response:?}");
        response.json()["results"][0]["values"].take()
    }

    fn schema(&self, table: &str) -> Value {
        self.rows(&format!("SELECT sql FROM sqlite_schema WHERE name = '{table}'"))[0][0].clone()
    }
}

fn utf_16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(order).collect()
}

#[test]
fn csv_is_read_in_each_dialect_and_encoding() {
    let importer = Importer::start(1);
    let plain = "id;name;city\n007;Müller, Eva;Köln\n8;\"say \"\"hi\"\"\nto; all\";\n";
    let expected = json!([["007", "Müller, Eva", "Köln"], ["8", "say \"hi\"\nto; all", null]]);
    let windows: Vec<u8> = plain.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect();
    let latin: &[&str] = &["--encoding", "latin1"];
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(plain.as_bytes()).unwrap();
    let cases: [(&str, Vec<u8>, &[&str]); 12] = [
        ("plain.csv", plain.into(), &[]),
        ("mark.csv", format!("\u{feff}{plain}").into(), &[]),
        ("sep.csv", format!("sep=;\r\n{plain}").into(), &[]),
        (
            "tabs.tsv",
            plain
                .replace(";\"", "\t\"")
                .replace("\";", "\"\t")
                .replace("; a", "\0")
                .replace(';', "\t")
                .replace('\0', "; a")
                .into(),
            &[],
        ),
        ("utf16le.txt", utf_16(&format!("\u{feff}{plain}"), u16::to_le_bytes), &[]),
        ("utf16be.csv", utf_16(&format!("\u{feff}{plain}"), u16::to_be_bytes), &[]),
        ("unmarked.csv", utf_16(plain, u16::to_le_bytes), &["--encoding", "utf-16le"]),
        ("windows.csv", windows.clone(), latin),
        ("packed.csv.gz", gzip.finish().unwrap(), &[]),
        ("title.csv", format!("People of 2024\n\n{plain}").into(), &["--skip", "1"]),
        ("surplus.csv", plain.replace("city\n", "city;\n").replace("Köln\n", "Köln;\n").into(), &[]),
        ("blank.csv", format!("\n{plain}\n\n").into(), &[]),
    ];
    for (name, bytes, flags) in cases {
        let done = importer.import(name, &bytes, flags);
        let table = name.split('.').next().unwrap();
        assert_eq!((&done["table"], &done["rows"]), (&json!(table), &json!(2)), "{done}");
        assert_eq!(importer.rows(&format!("SELECT * FROM {table}")), expected, "{name}");
    }
    for (name, end) in [("dos", "\r\n"), ("mac", "\r")] {
        let text = "a,b\n1,\"x\"\n2,y\n".replace('\n', end);
        importer.import(&format!("{name}.csv"), text.as_bytes(), &[]);
        assert_eq!(importer.rows(&format!("SELECT * FROM {name}")), json!([[1, "x"], [2, "y"]]));
    }
    let printed = importer.fails("latin.csv", &windows, &[]);
    assert!(
        printed.contains("line 2: this is not valid UTF-8") && printed.contains("--encoding"),
        "{printed}"
    );
    // All of these are valid UTF-8 too.
    for text in ["a,b\n1,2\n", "\"a\",\"b\"\r\n", "Имя\nИван\n"] {
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let printed = importer.fails("wide.csv", &utf_16(text, order), &[]);
            assert!(printed.contains("NUL") && printed.contains("--encoding utf-16le"), "{printed}");
        }
    }
    importer.import("nul.csv", b"a,b\n1,\"x\0\"\n", &[]);
    importer.import("nul.csv", b"a,b\n2,y\0\n", &["--encoding", "utf-8"]);
    assert_eq!(importer.rows("SELECT hex(b) FROM nul"), json!([["7800"], ["7900"]]));
}

#[test]
fn column_type_inference_is_lossless() {
    let importer = Importer::start(1);
    let text = "n,amount,zip,long,exp,none\n1,4.50,01234,12345678901234567890,1e5,\n,12.00,90210,1,2,\n";
    importer.import("types.csv", text.as_bytes(), &[]);
    let schema = "CREATE TABLE types(n INTEGER, amount REAL, zip TEXT, long TEXT, exp TEXT, none TEXT)";
    assert_eq!(importer.schema("types"), schema);
    let expected = json!([
        [1, 4.5, "01234", "12345678901234567890", "1e5", null],
        [null, 12.0, "90210", "1", "2", null]
    ]);
    assert_eq!(importer.rows("SELECT * FROM types"), expected);
    // Decimal commas, as most European spreadsheets write them.
    importer.import("comma.csv", b"item;price;n\ntea;12,50;1\ncups;1.234,50;2\n", &[]);
    assert_eq!(importer.schema("comma"), "CREATE TABLE comma(item TEXT, price REAL, n INTEGER)");
    assert_eq!(importer.rows("SELECT sum(price) FROM comma"), json!([[1247.0]]));
    importer.import("more.csv", b"item;price\npot;8,25\n", &["--table", "comma"]);
    assert_eq!(importer.rows("SELECT sum(price) FROM comma"), json!([[1255.25]]));
    importer.import("lists.csv", b"a,b\nx,\"1,2\"\n", &[]);
    assert_eq!(importer.rows("SELECT b FROM lists"), json!([["1,2"]]));
    importer.import("explicit.csv", b"a,b\nx,\"1,2\"\n", &["--decimal-comma"]);
    assert_eq!(importer.rows("SELECT b FROM explicit"), json!([[1.2]]));
    // English spreadsheets write 1,234.50.
    importer.import("thousands.csv", b"item,price\ntea,4.50\ncups,\"1,234.50\"\n", &[]);
    assert_eq!(importer.rows("SELECT sum(price) FROM thousands"), json!([[1239.0]]));
    importer.import("integers.csv", b"a;b\nx;1,234\n", &["--thousands-comma"]);
    assert_eq!(importer.rows("SELECT b FROM integers"), json!([[1234]]));
    for (name, text, why) in [
        ("grouped.csv", "a,b\nx,\"1,234\"\n", "text values in b may be numbers: --decimal-comma"),
        (
            "emails.csv",
            "a@example.org\n1@example.org\nb@example.org\n",
            "taken as headings; if that is wrong, use --no-header",
        ),
        (
            "lists.csv",
            "Full Name,Town\nAnn,Leeds\n",
            "(\"Full Name\") was taken as values; if that is wrong, use --header",
        ),
        ("stray.csv", "a,b\nx,1.5\ny,n/a\nz,2\n", "line 3 has the text \"n/a\" among the numbers of b"),
    ] {
        let path = importer.write(name, text.as_bytes());
        let ran = quire(&["db", "import", &path, "--http-addr", importer.address()]);
        let printed = String::from_utf8(ran.stderr).unwrap();
        assert!(ran.status.success() && printed.contains(why), "{printed}");
    }
    importer.import("quoted.csv", b"\"a\",b\n\"1\",\"\"\n\"\",\"x\"\n", &[]);
    assert_eq!(importer.rows("SELECT * FROM quoted"), json!([[1, ""], [null, "x"]]));
    // If every field is quoted, or a space follows every separator, that carries no meaning.
    importer.import("all.csv", b"\"a\",\"b\"\n\"\",\"x\"\n\"1\",\"\"\n", &[]);
    assert_eq!(importer.rows("SELECT * FROM \"all\""), json!([[null, "x"], [1, null]]));
    importer.import("spaces.csv", b"a, b\n1, x\n2, \n,,\n", &[]);
    assert_eq!(importer.rows("SELECT * FROM spaces"), json!([[1, "x"], [2, null]]));
}

#[test]
fn headers_name_the_columns() {
    let importer = Importer::start(1);
    importer.import("names.csv", b",a, a ,,\n1,2,3,4,\n", &["--header"]);
    assert_eq!(
        importer.schema("names"),
        "CREATE TABLE names(column_1 INTEGER, a INTEGER, a_2 INTEGER, column_4 INTEGER)"
    );
    let printed = importer.fails("values.csv", b"1,tea\n2,cups\n", &[]);
    assert!(
        printed.contains("line 1: \"1\" may be a heading or a value; specify --header or --no-header"),
        "{printed}"
    );
    importer.import("values.csv", b"1,tea\n2,cups\n", &["--no-header"]);
    assert_eq!(importer.rows("SELECT column_2 FROM \"values\""), json!([["tea"], ["cups"]]));
    // Escape sequences in a file don't reach the terminal.
    for (text, is_done) in [("a\x1b[31m,b\n1,2\n", true), ("a\x1b[31m,b,c\n1,2,3\n", false)] {
        let path = importer.write("escape.csv", text.as_bytes());
        let ran = quire(&["db", "import", &path, "--header", "--http-addr", importer.address()]);
        let printed = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
        assert!(ran.status.success() == is_done && printed.contains("a^[[31m"), "{printed:?}");
    }
    importer.import("years.csv", b"2019,2020\n2,3\n", &["--header"]);
    assert_eq!(importer.rows("SELECT \"2020\" FROM years"), json!([[3]]));
    let printed = importer.fails("titled.csv", b"Sales,\nid,name\n1,a\n", &[]);
    assert!(printed.contains("--skip"), "{printed}");
}

#[test]
fn rows_are_added_to_an_existing_table() {
    let importer = Importer::start(1);
    importer.import("orders.csv", b"id,item\n1,tea\n", &[]);
    let done = importer.import("more.csv", b"ITEM,id\ncups,2\n", &["--table", "orders"]);
    assert_eq!(done["rows"], 1);
    importer.import("more.csv", b"3,milk\n", &["--table", "orders"]);
    assert_eq!(importer.rows("SELECT * FROM orders"), json!([[1, "tea"], [2, "cups"], [3, "milk"]]));
    let printed = importer.fails("more.csv", b"id,item,prize\n4,x,1\n", &["--table", "orders"]);
    assert!(printed.contains("no column \"prize\""), "{printed}");
    let printed = importer.fails("more.csv", b"4,x\n5\n", &["--table", "orders"]);
    assert!(printed.contains("line 2: there are 1 columns"), "{printed}");
    let printed = importer.fails("orders.csv", b"", &["--force"]);
    assert!(printed.contains("it has no rows"), "{printed}");
    importer.import("orders.csv", b"id,item\n9,new\n", &["--force"]);
    assert_eq!(importer.rows("SELECT * FROM orders"), json!([[9, "new"]]));
}

#[test]
fn a_shell_export_is_imported_unchanged() {
    let importer = Importer::start(1);
    let table = "CREATE TABLE kinds(i INTEGER, r REAL, t TEXT)";
    let rows = "INSERT INTO kinds VALUES(1, 1.5, 'a;b'), (-2, 2.0, ''), (9007199254740993, NULL, ' \"é\",\nx'), \
                (4, 0.1, '\u{feff}'), (5, 3.25, NULL)";
    let response = post(importer.address(), "/db/execute", &json!([table, rows]).to_string());
    assert!(response.is_done(), "{response:?}");
    let exported = quire(&["shell", importer.address(), "--csv", "--headers", "SELECT * FROM kinds"]).stdout;
    importer.import("again.csv", &exported, &[]);
    assert_eq!(importer.schema("again"), "CREATE TABLE again(i INTEGER, r REAL, t TEXT)");
    assert_eq!(importer.rows("SELECT * FROM again"), importer.rows("SELECT * FROM kinds"));
}

#[test]
fn a_failed_import_changes_nothing() {
    let importer = Importer::start(2);
    ok(importer.address(), "/db/execute", r#"["CREATE TABLE one(n INTEGER PRIMARY KEY)"]"#);
    let many: String = (1..=1200).chain([7]).map(|n| format!("{n}\n")).collect();
    let printed = importer.fails("one.csv", format!("n\n{many}").as_bytes(), &[]);
    assert!(printed.contains("line 1202: UNIQUE constraint failed: one.n; nothing is imported"), "{printed}");
    assert_eq!(importer.rows("SELECT count(*) FROM one"), json!([[0]]));
    let printed = importer.fails("bad.csv", b"a,b\n1,\"x\n", &["--db", "fresh"]);
    assert!(printed.contains("line 2: a quoted field has no closing quote"), "{printed}");
    let list = quire_json(&["db", "list", "--http-addr", importer.address()]).to_string();
    assert!(!list.contains("fresh"), "{list}");
    let printed = importer.fails("either.csv", b"1,5;2,5\n3,5;4,5\n", &["--no-header"]);
    assert!(printed.contains("--separator ';'"), "{printed}");
}

#[test]
fn rows_are_imported_over_http() {
    let importer = Importer::start(2);
    ok(importer.address(), "/db/execute", r#"["CREATE TABLE one(n INTEGER PRIMARY KEY)"]"#);
    let send = |query: &str, bytes: &[u8]| {
        let response =
            request(importer.address(), "POST", &format!("/db/load/rows?{query}"), &[], bytes).unwrap();
        (response.status, response.json())
    };
    let file = utf_16("\u{feff}id;price\n1;12,50\n2;1.234,50\n", u16::to_le_bytes);
    let (status, found) = send("table=sent&preview", &file);
    assert_eq!((status, &found["rows"], &found["new"]), (200, &json!(2), &json!(true)), "{found}");
    assert_eq!(found["columns"][1], json!({ "name": "price", "type": "REAL", "commas": "decimal" }));
    assert_eq!(importer.schema("sent"), Value::Null, "a preview changes nothing");
    assert_eq!(send("table=sent", &file).0, 200);
    assert_eq!(send("table=sent", b"id,price\n3,x'00ff'\n4,\"x'00ff'\"\n").0, 200);
    let types = importer.rows("SELECT sum(price), group_concat(typeof(price)) FROM sent");
    assert_eq!(types, json!([[1247.0, "real,real,blob,text"]]));
    let many: String = (1..=1200).chain([7]).map(|n| format!("{n}\n")).collect();
    for (query, bytes, why) in [
        ("table=one", format!("n\n{many}").as_bytes(), "line 1202: UNIQUE constraint failed: one.n"),
        ("table=one", b"SQLite format 3\0", "POST it to /db/load"),
        ("table=one&header=2", b"n\n1\n", "it can be yes or no"),
        ("", b"n\n1\n", "table=NAME is missing"),
        ("db=missing&table=one", b"n\n1\n", "missing"),
    ] {
        let (status, printed) = send(query, bytes);
        assert!(status == 400 && printed["error"].as_str().unwrap().contains(why), "{status}: {printed}");
    }
    assert_eq!(importer.rows("SELECT count(*) FROM one"), json!([[0]]));
    // More rows than one batch of inserts holds.
    let many: String = (1..=5000).map(|n| format!("{n}\n")).collect();
    assert_eq!(send("table=one&header=no", many.as_bytes()).1["rows"], 5000);
    assert_eq!(importer.rows("SELECT count(*) FROM one"), json!([[5000]]));
}

#[test]
fn standard_input_and_scripts_are_imported() {
    let importer = Importer::start(1);
    let pipe = |args: &[&str], text: &str| {
        let command = [&["db", "import", "-", "--http-addr", importer.address()], args].concat();
        let mut quire = Command::new(&programs().quire);
        let quire = quire.args(command).stdin(Stdio::piped()).stderr(Stdio::piped()).stdout(Stdio::piped());
        let mut quire = quire.spawn().unwrap();
        quire.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        let output = quire.wait_with_output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    assert_eq!(pipe(&["--table", "piped"], "a,b\n1,2\n"), (true, String::new()));
    assert_eq!(importer.rows("SELECT * FROM piped"), json!([[1, 2]]));
    let (is_done, printed) = pipe(&[], "a,b\n1,2\n");
    assert!(!is_done && printed.contains("name the table with --table"), "{printed}");
    assert_eq!(pipe(&["--db", "script"], "-- x, y\nCREATE TABLE t(a, b);\n"), (true, String::new()));
    let script = b"CREATE TABLE t(a);\nINSERT INTO t VALUES('\xfc, x');\n";
    importer.import("latin.txt", script, &["--db", "latin", "--encoding", "windows-1252"]);
    let printed = get(importer.address(), "/db/query?db=latin&q=SELECT+a+FROM+t").body;
    assert!(printed.contains("ü, x"), "{printed}");
}

/// Many duplicate headings, millions of separators and a skip beyond the end of the input must not exhaust time or memory.
#[test]
fn texts_beyond_the_limits_are_refused() {
    let test = TestCluster::start(1, &[]);
    let http = &test.node(1).http;
    quire_tests::http::ok(http, "/db/execute", r#"["CREATE TABLE other(n)"]"#);
    for (query, text, why) in [
        ("header=yes", ["a"; 16_384].join(","), "too many columns"),
        ("separator=,", ",".repeat(5 << 20), "more than 16384 fields"),
        ("skip=18446744073709551615", "a,b\n1,2\n".into(), "no rows"),
    ] {
        let response = quire_tests::http::post(http, &format!("/db/load/rows?table=t&{query}"), &text);
        assert!(
            response.status == 400 && response.body.contains(why),
            "{query}: {} {:.300}",
            response.status,
            response.body
        );
    }
}

/// This includes the shell's `.import`. All agree on types, empty rows and warnings.
#[test]
fn all_ways_to_import_make_the_same_decisions() {
    let importer = Importer::start(1);
    let text =
        "\u{feff}item;price;weight;code\r\n\"t\u{e9}\";1.234,50;9,9;007\r\npot;7,25;14,50;8\r\n;;;\r\n";
    let path = importer.write("a.csv", &utf_16(text, u16::to_le_bytes));
    let run = |args: &[&str]| {
        let ran = Command::new(&programs().quire)
            .args(args)
            .args(["--http-addr", importer.address()])
            .output()
            .unwrap();
        assert!(ran.status.success(), "{ran:?}");
        String::from_utf8(ran.stderr).unwrap()
    };
    let warnings = [
        run(&["db", "import", &path]),
        run(&["shell", &format!(".import {path} b")]),
        post(importer.address(), "/db/load/rows?table=c", text).json()["doubts"].to_string(),
    ];
    for (table, warnings) in ["a", "b", "c"].into_iter().zip(warnings) {
        assert!(
            warnings.contains("weight stays text") && warnings.contains("skipped: 1"),
            "{table}: {warnings}"
        );
        assert!(!warnings.contains("code") && !warnings.contains("price"), "{table}: {warnings}");
        let expected = json!([["t\u{e9}", 1234.5, "9,9", "007"], ["pot", 7.25, "14,50", "8"]]);
        assert_eq!(importer.rows(&format!("SELECT * FROM {table}")), expected, "{table}");
    }
    let prices = importer.write("prices.csv", b"item,price\ntea,9.99\ncup,14.50\npot,100\n");
    assert!(run(&["db", "import", &prices]).contains("price stays text"));
}
