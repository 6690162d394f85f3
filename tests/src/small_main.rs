//! The command line of the complete search.

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use highwater_sim::args::{self, ArgReader};
use highwater_sim::small::script::Verb;
use highwater_sim::small::{Coverage, SmallWorld};

const USAGE: &str = "\
highwater-sim small: runs every script of faults up to a depth, on three nodes with one partition.

  --depth N      the most verbs of a script (default: 2)
  --worlds TEXT  only the worlds whose names contain this, such as forked/ or quorum,fsync
  --script TEXT  only this script, with the state after each verb
  --jobs N       so many worlds at a time (default: all cores)

The prepared states and the verbs are explained in tests/src/small/script.rs.
";

struct SmallArgs {
    depth: usize,
    worlds: Vec<SmallWorld>,
    script: Option<Vec<Verb>>,
    jobs: usize,
}

fn parse() -> Result<SmallArgs, String> {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let mut args = SmallArgs { depth: 2, worlds: SmallWorld::all(), script: None, jobs };
    let mut words = ArgReader::new(std::env::args().skip(2));
    while let Some(option) = words.option() {
        match option {
            "--depth" => args.depth = words.number()?,
            "--jobs" => args.jobs = words.number::<usize>()?.max(1),
            "--script" => args.script = Some(Verb::parse_all(&words.value()?)?),
            "--worlds" => {
                let part = words.value()?;
                args.worlds.retain(|world| world.to_string().contains(&part));
                args.worlds.first().ok_or(format!("no world's name contains {part}"))?;
            }
            _ => return words.unknown(),
        }
    }
    Ok(args)
}

fn words(script: &[Verb]) -> String {
    Vec::from_iter(script.iter().map(Verb::to_string)).join(" ")
}

pub fn main() -> ExitCode {
    let args = match parse() {
        Ok(args) => args,
        Err(error) => {
            return args::refuse(&error, &format!("{USAGE}The verbs: {}", words(&Verb::searched())));
        }
    };
    if args.script.is_some() {
        super::print_logs();
    }
    let has_passed = match &args.script {
        Some(script) => args.worlds.iter().all(|world| {
            println!("{world}");
            let verdict = world.run(script);
            match &verdict {
                Ok(true) => println!("The script keeps the laws."),
                Ok(false) => println!("The faults are beyond the budget, so nothing is promised."),
                Err(violation) => println!("FAILED {violation}"),
            }
            verdict.is_ok()
        }),
        None => search(&args),
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn search(args: &SmallArgs) -> bool {
    let (began, next) = (Instant::now(), AtomicUsize::new(0));
    let work = || {
        let worlds = std::iter::from_fn(|| args.worlds.get(next.fetch_add(1, Ordering::Relaxed)));
        Vec::from_iter(worlds.map(|&world| {
            let coverage = world.search(args.depth);
            println!("{}", report(world, &coverage, began));
            coverage
        }))
    };
    let all: Vec<Coverage> = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..args.jobs).map(|_| scope.spawn(work)));
        threads.into_iter().flat_map(|thread| thread.join().expect("a script's panic is caught")).collect()
    });
    let sum = |count: fn(&Coverage) -> u64| all.iter().map(count).sum::<u64>();
    let failed = sum(|it| it.failures.values().map(|(count, ..)| count).sum());
    println!("The verbs: {}", words(&Verb::searched()));
    println!(
        "{} worlds to a depth of {}: {} scripts, {} states, {} beyond the budget, {failed} failed, in {:.0?}",
        all.iter().filter(|it| it.states > 0 || !it.failures.is_empty()).count(),
        args.depth,
        sum(|it| it.scripts),
        sum(|it| it.states),
        sum(|it| it.beyond_budget),
        began.elapsed()
    );
    failed == 0
}

fn report(world: SmallWorld, coverage: &Coverage, began: Instant) -> String {
    let Coverage { scripts, states, beyond_budget, failures } = coverage;
    let seconds = began.elapsed().as_secs();
    let covered = format!(
        "{world}: {scripts} scripts, {states} states, {beyond_budget} beyond the budget, after {seconds} s"
    );
    let failures = failures.values().map(|(count, script, violation)| {
        format!(
            "\nFAILED {count} scripts like this: {violation}\n  run it again: cargo run --profile search -p highwater-sim -- \
             small --worlds {world} --script '{}'",
            words(script)
        )
    });
    covered + &String::from_iter(failures)
}
