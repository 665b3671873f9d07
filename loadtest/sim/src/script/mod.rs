//! Transcripts: scenarios as text, to be read and to be run.
//!
//! A transcript consists of blocks, separated by empty lines. A block has one command a line,
//! then the line `----`, and then the output of the commands. Lines that begin with `#` are
//! comments. The members run as in any other world, but nothing is random: a message between
//! members takes 1 ms, a write to the log 1.1 ms, and no message is lost unless a command cuts
//! the network.
//!
//! | command | effect |
//! |---|---|
//! | `members 3` | creates a cluster and starts its members; `without pre-vote`, `snapshot every 20`, `with comparison` and `with initial check` may follow |
//! | `run 500ms` | lets time pass |
//! | `run until m2 leads` | lets time pass until an event has this text |
//! | `cut m1 -> m2`, `isolate m1`, `heal` | drops messages between members, in one direction or both, or ends that; clients are not affected |
//! | `kill m1`, `power-cut m1`, `power-cut m1 during a write`, `start m1` | ends and starts processes |
//! | `damage m1` | gives the store of a stopped member a key that the log does not have |
//! | `pause m1`, `resume m1`, `stall-disk m1 2s` | pauses a process or a disk |
//! | `move-directory m1`, `forbid-directory m1`, `return-directory m1` | takes a member's directories away, or gives them back; open files still work |
//! | `put k1 v1 at m1`, `put k1 v1 lease 7 at m1`, `put k1 2000 bytes at m1`, `delete k1 at m1` | writes through a member |
//! | `get k1 at m2`, `get k1 at m2 serializable`, `get k1 at m2 revision 5` | reads, linearizably by default |
//! | `txn if k1 = v1 put k1 v2 at m1` | a transaction, which gets the key if the comparison fails |
//! | `watch k1 at m1`, `watch k* at m1 from 5` | watches a key, or all keys with a prefix |
//! | `grant lease 7 ttl 5s at m1`, `keep-alive 7 at m2`, `revoke lease 7 at m1` | leases |
//! | `compact 10 at m1` | compacts the store |
//! | `transfer m1 to m2` | asks m1 to transfer the leadership, to m2 or `to any` |
//! | `add-learner m4 at m1`, `promote m4 at m1`, `remove m2 at m1` | membership changes |
//! | `propose-joint m2 to m1` | sends m1 a proposal of joint consensus, which castd itself never makes |
//! | `show`, `log m1` | shows the state of all members, or a member's log |
//! | `show heartbeats` | from now on, also shows heartbeats that do not confirm a read |
//!
//! A client waits up to 10 s for its response, and 20 ms longer to show what follows from the
//! request. After `begin` it does not wait: time stops until the next command. `quietly` before a
//! command hides its output. `20 times` repeats a request.

mod client;
mod command;
mod runner;

use self::command::Command;
use self::runner::Runner;

/// Separates the commands of a block from their output.
const SEPARATOR: &str = "----";

/// Runs a transcript, and returns it with the actual output in place of the recorded one.
///
/// # Errors
/// When a command is invalid: the number of its line, and the reason.
pub fn replay(transcript: &str) -> Result<String, String> {
    let mut runner = Runner::default();
    let mut result = String::new();
    let mut lines = transcript.lines().enumerate().peekable();
    while let Some((number, line)) = lines.next() {
        result += line;
        result.push('\n');
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let mut commands = vec![parse(number, line)?];
        while let Some((number, line)) = lines.next_if(|(_, line)| !line.trim().is_empty()) {
            if line == SEPARATOR {
                break;
            }
            result += &format!("{line}\n");
            commands.push(parse(number, line)?);
        }
        // Skip the recorded output.
        while lines.next_if(|(_, line)| !line.trim().is_empty()).is_some() {}
        result += &format!("{SEPARATOR}\n");
        for (number, command) in commands {
            runner.execute(&command).map_err(|error| at_line(number, &error))?;
        }
        runner.take_output().iter().for_each(|line| result += &format!("{line}\n"));
    }
    Ok(result)
}

fn parse(number: usize, line: &str) -> Result<(usize, Command), String> {
    let command = line.parse().map_err(|error: String| at_line(number, &error))?;
    Ok((number, command))
}

fn at_line(number: usize, error: &str) -> String {
    format!("line {}: {error}", number + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_replaces_recorded_output() {
        let result = replay("# A test.\n\nmembers 1\nquietly run 2s\n----\nold\nolder\n\nshow\n")
            .expect("a valid transcript");
        assert!(result.starts_with("# A test.\n\nmembers 1\nquietly run 2s\n----\n\nshow\n----\n"));
        assert!(result.contains("m1 leader"), "{result}");
        assert_eq!(replay(&result), Ok(result.clone()), "a second run gives the same output");
    }

    #[test]
    fn invalid_command_is_reported_with_its_line() {
        let error = replay("# A test.\nmembers 1\ndance\n").expect_err("an unknown command");
        assert!(error.starts_with("line 3: "), "{error}");
        let error = replay("run 1s\n").expect_err("there are no members");
        assert!(error.starts_with("line 1: "), "{error}");
    }
}
