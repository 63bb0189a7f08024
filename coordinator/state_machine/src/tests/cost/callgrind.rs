//! Counts how often an operation executes each machine instruction, with Valgrind's tool Callgrind.
//!
//! A test starts a second copy of itself under Callgrind, which writes a file of counts for each
//! call of [`measure`]. The first copy then reads those files.

use std::hint::black_box;
use std::path::Path;
use std::process::Command;
use std::{env, fs, thread};

use dagmar_support::size::is_full;
use dagmar_types::collections::SortedMap;

/// Set for the copy that runs under Callgrind.
const COPY_VARIABLE: &str = "DAGMAR_UNDER_CALLGRIND";
/// Precedes the name of each operation in the output of that copy.
const NAME_MARKER: &str = "measuring: ";
/// A search in a sorted collection takes logarithmic time, so only the call of it is counted.
const SEARCHES: [&str; 2] = ["*SortedMap<K,V>::search", "*::binary_search_by"];

pub struct Profile {
    pub(crate) operation: String,
    pub(crate) total: u64,
    /// For each function, how often its instruction at each address was executed.
    pub(crate) functions: SortedMap<String, SortedMap<u64, u64>>,
}

/// Runs the body of the current test under Callgrind, and returns a profile of each operation that
/// it measures. None in the copy of the test that runs the body, and in a quick run, which runs the
/// body without counting.
pub fn profile(body: impl FnOnce()) -> Option<Vec<Profile>> {
    if env::var_os(COPY_VARIABLE).is_some() || !is_full() {
        body();
        return None;
    }

    let test = thread::current().name().unwrap().to_owned();
    let directory = env::temp_dir().join(format!("dagmar-{}-{test}", std::process::id()));
    fs::create_dir(&directory).unwrap();
    let profiles = run_copy(&test, &directory);
    fs::remove_dir_all(&directory).unwrap();
    Some(profiles)
}

fn run_copy(test: &str, directory: &Path) -> Vec<Profile> {
    let output = valgrind_command(test).current_dir(directory).output();
    let output = output.expect("valgrind is installed");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let mut profiles = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let Some((_, operation)) = line.split_once(NAME_MARKER) {
            // The files with odd numbers have what happened between the operations.
            let file = directory.join(format!("counts.{}", 2 * profiles.len() + 2));
            profiles.push(parse(operation, &fs::read_to_string(file).unwrap()));
        }
    }
    assert!(!profiles.is_empty(), "{test} has measured nothing");
    profiles
}

fn valgrind_command(test: &str) -> Command {
    let operation = format!("{}::run_operation", module_path!());
    let mut command = Command::new("valgrind");
    command
        .env(COPY_VARIABLE, "1")
        .args(["--tool=callgrind", "--quiet", "--compress-strings=no"])
        .args(["--dump-instr=yes", "--dump-line=no", "--compress-pos=no"])
        .arg("--callgrind-out-file=counts")
        // Counts that are taken between the operations would take long to write.
        .arg(format!("--toggle-collect={operation}"))
        .args(SEARCHES.map(|function| format!("--toggle-collect={function}")))
        // Writing a file resets all counts, whereas `--zero-before` misses some in Valgrind 3.19.
        .arg(format!("--dump-before={operation}"))
        .arg(format!("--dump-after={operation}"));
    if cfg!(target_arch = "x86_64") {
        command.arg("--instr-atstart=no");
    }
    command
        .arg(env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"]);
    command
}

fn parse(operation: &str, text: &str) -> Profile {
    let mut profile = Profile {
        operation: operation.to_owned(),
        total: 0,
        functions: SortedMap::new(),
    };
    for block in text.split("\nfn=").skip(1) {
        let mut lines = block.lines();
        // The name of a recursive call ends with `'2`.
        let function = lines.next().unwrap().trim_end_matches("'2");
        // The C library is left out, because its allocator does work that earlier operations left.
        if !function.contains("::") {
            continue;
        }
        let counts = profile.functions.entry(function.to_owned()).or_default();
        while let Some(line) = lines.next() {
            if line.starts_with("calls=") {
                // The next line sums up the called function, which has a block of its own.
                lines.next();
            } else if let Some(numbers) = line.strip_prefix("0x") {
                let (address, count) = numbers.split_once(' ').unwrap();
                let address = u64::from_str_radix(address, 16).unwrap();
                let count: u64 = count.trim().parse().unwrap();
                *counts.entry(address).or_default() += count;
                profile.total += count;
            }
        }
    }
    assert!(profile.total > 0, "nothing was counted for {operation}");
    profile
}

/// Call this after the preparations, which run several times faster while nothing is counted. On
/// other processors than x86-64, counting is on from the start.
pub fn start_counting() {
    #[cfg(target_arch = "x86_64")]
    {
        const START_INSTRUMENTATION: u64 = 0x4354_0004;
        let request = [START_INSTRUMENTATION, 0, 0, 0, 0, 0];
        // SAFETY: The rotations add up to two whole turns, so a processor changes only its flags.
        // Valgrind recognises them as a client request, reads `request`, and answers in `rdx`.
        unsafe {
            std::arch::asm!(
                "rol rdi, 3", "rol rdi, 13", "rol rdi, 61", "rol rdi, 51", "xchg rbx, rbx",
                in("rax") request.as_ptr(),
                out("rdx") _,
            );
        }
    }
}

pub fn measure<T>(name: &str, operation: impl FnOnce() -> T) -> T {
    println!("{NAME_MARKER}{name}");
    let mut operation = Some(operation);
    let mut result = None;
    run_operation(&mut || result = operation.take().map(|operation| black_box(operation())));
    result.unwrap()
}

/// Callgrind finds this function by its name, so it is neither generic nor inlined.
#[inline(never)]
fn run_operation(operation: &mut dyn FnMut()) {
    black_box(operation)();
}
