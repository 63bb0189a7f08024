//! Getting data out: `dagmar catalog ls|get|cat|path|lineage`, and downloads over HTTP.

use std::ffi::OsStr;
use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use dagmar_types::ids::Digest;
use serde_json::Value as Json;

use crate::support::cluster::Cluster;
use crate::support::service::{Target, on_each_backend};
use crate::support::ui::start_ui;

/// `patch` is declared first, and still has the higher rank.
const PIPELINE: &str = r#"
steps:
  patch:
    needs: [make]
    command: cat out/a.txt > /dev/null; mkdir -p out/sub; printf new > out/sub/b.txt
    catalog: {get: [out/a.txt], put: [out/sub/b.txt]}
  make:
    command: |
      mkdir -p out/sub out/empty; cd out
      printf 0123456789 > a.txt; printf old > sub/b.txt; printf odd > "$(printf 'caf\351')"
      printf true > run.sh; chmod +x run.sh; ln -s ../a.txt sub/link
    catalog: {put: [out]}
  check:
    needs: [patch]
    command: printf why > report.txt; false
    catalog: {put: [report.txt]}
"#;

fn run(target: &Target<'_>) {
    let output = target.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(output.code, Some(1), "{output:?}");
}

fn catalog(target: &Target<'_>, arguments: &[&str]) -> String {
    let output = target.dagmar(&[&["catalog"], arguments].concat());
    assert_eq!(output.code, Some(0), "{output:?}");
    output.out
}

#[test]
fn artifacts_are_listed_and_printed() {
    on_each_backend(PIPELINE, |target| {
        run(target);
        let list = |arguments: &[&str]| {
            let json = catalog(target, &[&["ls", "-o", "json"], arguments].concat());
            let rows: Vec<Json> = serde_json::from_str(&json).expect("the listing is JSON");
            let describe = |row: &Json| format!("{} {}", row["path"], row["size"]).replace('"', "");
            rows.iter().map(describe).collect::<Vec<_>>()
        };

        assert_eq!(list(&["r"]), ["out 20", "report.txt 3"]);
        assert_eq!(list(&["r/patch", "-r"]), ["out/sub/b.txt 3"]);
        assert_eq!(
            list(&["r", "out/**/*.txt"]),
            ["out/a.txt 10", "out/sub/b.txt 3"]
        );
        assert!(catalog(target, &["ls", "r", "out"]).contains("out/caf\\xe9\n"));

        assert_eq!(catalog(target, &["cat", "r", "out/sub/b.txt"]), "new");
        assert_eq!(catalog(target, &["cat", "r/make", "out/sub/b.txt"]), "old");
        assert_eq!(catalog(target, &["cat", "r", "out/sub/link"]), "0123456789");

        let misspelt = target.dagmar(&["catalog", "cat", "r", "out/a.tx"]);
        assert!(
            misspelt.err.contains("has no artifact `out/a.tx`"),
            "{misspelt:?}"
        );

        for (argument, content) in [
            ("r/make:out/sub/b.txt", "old"),
            (&Digest::of(b"odd").to_string(), "odd"),
        ] {
            let path = catalog(target, &["path", argument]);
            assert_eq!(
                fs::read_to_string(path.trim_end()).expect("the blob exists"),
                content
            );
        }
    });
}

#[test]
fn a_download_restores_a_directory_and_keeps_local_changes() {
    on_each_backend(PIPELINE, |target| {
        run(target);
        let project = target.project;
        let get = ["get", "r", "out", "--to", "copy"];
        assert_eq!(catalog(target, &get), "downloaded 4 files, 20 bytes\n");

        let out = project.path("copy/out");
        assert_eq!(project.list("copy"), ["out"]);
        assert_eq!(project.read("copy/out/sub/b.txt"), "new");
        assert_eq!(
            fs::read(out.join(OsStr::from_bytes(b"caf\xe9"))).expect("it exists"),
            b"odd"
        );
        assert_eq!(
            fs::read_link(out.join("sub/link")).expect("a link"),
            Path::new("../a.txt")
        );
        assert!(out.join("empty").is_dir());

        let mode = fs::metadata(out.join("run.sh"))
            .expect("it exists")
            .permissions()
            .mode();
        assert_ne!(mode & 0o100, 0);

        project.write("copy/out/sub/b.txt", "mine");
        project.remove("copy/out/a.txt");
        let refused = target.dagmar(&[&["catalog"], &get[..]].concat());
        assert!(
            refused
                .err
                .contains("out/sub/b.txt: the existing file differs"),
            "{refused:?}"
        );
        assert_eq!(project.read("copy/out/sub/b.txt"), "mine");
        assert!(!out.join("a.txt").exists());

        let forced = catalog(target, &[&get[..], &["--force"]].concat());
        assert_eq!(forced, "downloaded 2 files, 13 bytes (2 up to date)\n");

        // The target of the link is not selected.
        catalog(target, &["get", "r", "out/sub", "--to", "part"]);
        assert_eq!(project.read("part/out/sub/link"), "0123456789");
    });
}

#[test]
fn lineage_looks_into_directories() {
    on_each_backend(PIPELINE, |target| {
        run(target);
        let steps = |arguments: &[&str]| {
            let output = catalog(target, &[&["lineage"], arguments].concat());
            let headings = output
                .lines()
                .filter_map(|line| line.strip_suffix("  (not traced)"));
            headings.map(str::to_owned).collect::<Vec<_>>()
        };

        assert_eq!(steps(&["r:out/a.txt"]), ["r/make"]);
        assert_eq!(steps(&["--forward", "r:out/a.txt"]), ["r/patch"]);
        let unused = target.dagmar(&["catalog", "lineage", "--forward", "r:out/run.sh"]);
        assert!(!unused.out.contains("r/patch"), "{unused:?}");
        assert_eq!(steps(&["r:out/sub/b.txt"]), ["r/patch", "r/make"]);

        catalog(target, &["get", "r/make", "--to", "copy"]);
        assert_eq!(steps(&["copy/out"]), ["r/make"]);
        assert_eq!(steps(&["--forward", "copy/out"]), ["r/patch"]);
    });
}

#[test]
fn data_in_parameters_is_found_under_their_names() {
    let pipeline = "
parameters: {data: {type: dir, default: raw}}
steps:
  each:
    type: map
    iterate_on: data
    iterate_as: part
    index_as: n
    branch:
      steps:
        fit:
          command: model=m$n; mkdir -p $model; (cat $part; printf +) > $model/w.bin
          returns: [{name: model, type: dir}]
";
    on_each_backend(pipeline, |target| {
        fs::create_dir(target.project.path("raw")).expect("the project is writable");
        target.project.write("raw/a", "first");
        target.project.write("raw/b", "second");
        let output = target.dagmar(&["run", "--run-id", "r"]);
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(catalog(target, &["cat", "r", "data/a"]), "first");
        assert_eq!(catalog(target, &["cat", "r", "model/1/w.bin"]), "second+");
        assert_eq!(
            catalog(target, &["cat", "r/each[0].fit", "model/w.bin"]),
            "first+"
        );

        let lineage = catalog(target, &["lineage", "raw/b"]);
        assert!(
            lineage.contains("\ninput of r\n  given  data data/b  "),
            "{lineage}"
        );

        let used = catalog(target, &["lineage", "--forward", "raw/b"]);
        assert!(
            used.contains("\nr/each[1].fit  ") && !used.contains("each[0]"),
            "{used}"
        );

        let model = catalog(target, &["lineage", "r:model/0/w.bin"]);
        assert!(
            model.contains("  read   data data/a  ") && !model.contains("data/b"),
            "{model}"
        );
    });
}

#[test]
fn a_file_is_downloaded_over_http() {
    let cluster = Cluster::with(PIPELINE);
    let project = &cluster.project;
    let on = ["--on", &cluster.address];
    assert_eq!(
        project.dagmar(&["run", "--run-id", "r", on[0], on[1]]).code,
        Some(1)
    );

    let check = |address: &str, token: &str| {
        let send = |request: &str, header: &str, token: &str| {
            let mut stream = TcpStream::connect(address).expect("the server listens");
            let head = format!("host: {address}\r\nconnection: close\r\n{header}");
            write!(
                stream,
                "{request} HTTP/1.1\r\n{head}authorization: Bearer {token}\r\n\r\n"
            )
            .expect("the server reads");
            std::io::read_to_string(stream).expect("a response")
        };

        let expect = |request: &str, header: &str, parts: &[&str], body: &str| {
            let response = send(request, header, token);
            assert!(
                parts.iter().all(|part| response.contains(part)),
                "{response}"
            );
            assert!(response.ends_with(&format!("\r\n\r\n{body}")), "{response}");
        };

        let get = "GET /artifacts/r/out/a.txt";
        let tag = Digest::of(b"0123456789").to_string();
        let safe = [
            "1.1 200",
            "attachment; filename=\"a.txt\"",
            "nosniff",
            "sandbox",
            &tag,
        ];
        expect(get, "", &safe, "0123456789");
        expect(
            "HEAD /artifacts/r/out/a.txt",
            "",
            &["1.1 200", "content-length: 10"],
            "",
        );
        expect(
            get,
            "range: bytes=-3\r\n",
            &["1.1 206", "bytes 7-9/10"],
            "789",
        );
        expect(get, "range: bytes=10-\r\n", &["1.1 416", "bytes */10"], "");
        expect(
            get,
            &format!("if-none-match: \"{tag}\"\r\n"),
            &["1.1 304"],
            "",
        );
        expect(
            "GET /artifacts/r/out/sub/b.txt?step=make",
            "",
            &["1.1 200"],
            "old",
        );
        expect("GET /artifacts/r/out/caf%E9", "", &["1.1 200"], "odd");
        assert!(send("GET /artifacts/r/nothing", "", token).starts_with("HTTP/1.1 404"));
        assert!(send("GET /artifacts/r/../x", "", token).starts_with("HTTP/1.1 400"));
        assert!(send(get, "", "wrong").starts_with("HTTP/1.1 403"));
    };
    check(&cluster.address, project.read("c/token").trim());

    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    for flags in [&on[..], &[]] {
        let (_ui, link) = start_ui(project, flags);
        let link = link.trim_start_matches("http://");
        let (address, token) = link.split_once("/#token=").expect("the link has a token");
        check(address, token);
    }
}
