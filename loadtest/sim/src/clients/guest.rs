//! An administrator and a user: permissions are granted and revoked, and the user must be able to
//! read and write exactly what is permitted.

use bytes::Bytes;
use castd_check::{FIRST_LEASE_KEY, Key, Recording};
use castd_proto::authpb::permission::Type;
use castd_proto::authpb::{Permission, UserAddOptions};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request as TxnOp;
use castd_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use castd_storage::Error;
use rand::RngExt;

use super::Client;
use crate::keys;
use crate::request::{CallId, Failure, ROOT, Reply, Request};
use crate::time::{MS, Nanos, SECOND};
use crate::world::World;

const REQUEST_TIMEOUT: Nanos = 8 * SECOND;
/// The key of the first round.
const FIRST_KEY: Key = FIRST_LEASE_KEY + (3 << 29);
const GUEST: &str = "guest";

/// What the client does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The administrator adds the users and enables auth.
    Setup(usize),
    /// The user makes this number of requests, which must be refused.
    Forbidden { requests: u32 },
    /// The administrator grants a new role with a permission for the key.
    Grant(usize),
    /// The user makes this number of requests, which must not be refused.
    Permitted { requests: u32 },
    /// The administrator revokes the permission, in one of several ways.
    Revoke,
    /// As [`Self::Forbidden`]. Then a new round begins.
    Revoked { requests: u32 },
}

/// Each round has its own key and role. So a change without a response, which may take effect
/// later, concerns no other round.
pub(crate) struct GuestClient {
    step: Step,
    round: u32,
    pending: Option<CallId>,
    /// Puts sent: each has another value.
    puts: u32,
    wrong: Vec<String>,
    stopping: bool,
}

impl GuestClient {
    pub(crate) fn new() -> Self {
        Self {
            step: Step::Setup(0),
            round: 0,
            pending: None,
            puts: 0,
            wrong: Vec::new(),
            stopping: false,
        }
    }

    fn draw_request(&mut self, world: &mut World, number: usize) -> Request {
        let role = format!("role{}", self.round);
        let key = keys::key(FIRST_KEY + self.round);
        match self.step {
            Step::Setup(number) => Request::Write(setup(number)),
            Step::Grant(number) => Request::Write(grant(number, role, key)),
            Step::Revoke => Request::Write(match world.rng.random_range(0..3) {
                0 => {
                    let range_end = Bytes::new();
                    Op::AuthRoleRevokePermission(AuthRoleRevokePermissionRequest {
                        role,
                        key,
                        range_end,
                    })
                }
                1 => Op::AuthRoleDelete(AuthRoleDeleteRequest { role }),
                _ => Op::AuthUserRevokeRole(AuthUserRevokeRoleRequest {
                    name: GUEST.to_owned(),
                    role,
                }),
            }),
            Step::Forbidden { .. } | Step::Permitted { .. } | Step::Revoked { .. } => {
                self.draw_access(world, number, key)
            }
        }
    }

    fn draw_access(&mut self, world: &mut World, number: usize, key: Bytes) -> Request {
        self.puts += 1;
        let range = RangeRequest { key: key.clone(), ..Default::default() };
        let value = keys::value((number as u64 + 1) << 32 | u64::from(self.puts), 0);
        let put = PutRequest { key: key.clone(), value, ..Default::default() };
        match world.rng.random_range(0..4) {
            0 => Request::ReadAs(GUEST, range),
            1 => Request::WriteAs(GUEST, Op::Put(put)),
            2 => {
                let delete = DeleteRangeRequest { key, ..Default::default() };
                Request::WriteAs(GUEST, Op::DeleteRange(delete))
            }
            _ => {
                // The keys of both branches need permissions, whichever is chosen.
                let failure = vec![
                    RequestOp { request: Some(TxnOp::RequestPut(put)) },
                    RequestOp { request: Some(TxnOp::RequestRange(range)) },
                ];
                Request::WriteAs(GUEST, Op::Txn(TxnRequest { failure, ..Default::default() }))
            }
        }
    }

    fn next_call(&mut self, world: &mut World, number: usize) {
        if self.stopping {
            return;
        }
        let Some(member) = world.random_active_member() else {
            return world.wake_client(number, 100 * MS);
        };
        let request = self.draw_request(world, number);
        self.pending = Some(world.call(number, member, request, REQUEST_TIMEOUT));
    }

    /// Checks a response to the user, and returns the next step.
    fn check_access(&mut self, world: &mut World, outcome: &Result<Reply, Failure>) -> Step {
        let is_refused = matches!(outcome, Err(Failure::Rejected(Error::PermissionDenied)));
        let (requests, must_be_refused) = match self.step {
            Step::Permitted { requests } => (requests, false),
            Step::Forbidden { requests } | Step::Revoked { requests } => (requests, true),
            other => return other,
        };
        if must_be_refused && outcome.is_ok() || !must_be_refused && is_refused {
            self.wrong.push(format!(
                "{:?} of round {}, but the user gets {outcome:?}",
                self.step, self.round
            ));
        }
        if is_refused {
            world.monitor.count("permission denied");
        }
        match (self.step, requests.checked_sub(1)) {
            (Step::Forbidden { .. }, None) => Step::Grant(0),
            (Step::Permitted { .. }, None) => Step::Revoke,
            (_, None) => self.next_round(world),
            (Step::Forbidden { .. }, Some(requests)) => Step::Forbidden { requests },
            (Step::Permitted { .. }, Some(requests)) => Step::Permitted { requests },
            (_, Some(requests)) => Step::Revoked { requests },
        }
    }

    fn next_round(&mut self, world: &mut World) -> Step {
        self.round += 1;
        Step::Forbidden { requests: world.rng.random_range(0..3) }
    }

    /// The step after a request of the administrator.
    fn after_change(&mut self, world: &mut World, outcome: &Result<Reply, Failure>) -> Step {
        let exists =
            matches!(outcome, Err(Failure::Rejected(Error::UserExists | Error::RoleExists)));
        let requests = world.rng.random_range(0..5);
        match (self.step, outcome) {
            (Step::Setup(number), _) if outcome.is_ok() || exists => match number + 1 {
                SETUP_STEPS => self.next_round(world),
                next => Step::Setup(next),
            },
            (Step::Grant(number), Ok(_)) => match number + 1 {
                GRANT_STEPS => Step::Permitted { requests },
                next => Step::Grant(next),
            },
            (Step::Revoke, Ok(_)) => {
                world.monitor.count("permission revoked");
                Step::Revoked { requests }
            }
            (Step::Grant(_) | Step::Revoke, Err(failure)) if !failure.is_definite() => {
                self.next_round(world)
            }
            (step, _) => step,
        }
    }
}

const SETUP_STEPS: usize = 4;

fn setup(number: usize) -> Op {
    let add = |name: &str| {
        let options = Some(UserAddOptions { no_password: true });
        Op::AuthUserAdd(AuthUserAddRequest { name: name.to_owned(), options, ..Default::default() })
    };
    match number {
        0 => add(ROOT),
        1 => grant_role(ROOT, ROOT.to_owned()),
        2 => add(GUEST),
        _ => Op::AuthEnable(AuthEnableRequest {}),
    }
}

const GRANT_STEPS: usize = 3;

fn grant(number: usize, role: String, key: Bytes) -> Op {
    match number {
        0 => Op::AuthRoleAdd(AuthRoleAddRequest { name: role }),
        1 => {
            let perm =
                Some(Permission { perm_type: Type::Readwrite.into(), key, ..Default::default() });
            Op::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest { name: role, perm })
        }
        _ => grant_role(GUEST, role),
    }
}

fn grant_role(user: &str, role: String) -> Op {
    Op::AuthUserGrantRole(AuthUserGrantRoleRequest { user: user.to_owned(), role })
}

impl Client for GuestClient {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        if self.pending.is_none() {
            self.next_call(world, number);
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        if self.pending.take_if(|pending| *pending == call).is_none() {
            return;
        }
        self.step = match self.step {
            Step::Setup(_) | Step::Grant(_) | Step::Revoke => self.after_change(world, &outcome),
            _ => self.check_access(world, &outcome),
        };
        let pause = world.rng.random_range(MS..200 * MS);
        world.wake_client(number, pause);
    }

    fn stop(&mut self) {
        self.stopping = true;
    }

    fn is_idle(&self, _world: &World) -> bool {
        self.pending.is_none()
    }

    fn describe(&self) -> String {
        format!("permissions: {:?} of round {}, call {:?}", self.step, self.round, self.pending)
    }

    fn record_into(&mut self, recording: &mut Recording) {
        recording.records.wrong.append(&mut self.wrong);
    }
}
