//! The invariants of one run, for tests, the fuzzer and the simulator.

mod added_work;
mod budgets;
mod leases;
mod run;
mod streams;
