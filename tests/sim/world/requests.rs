//! Sends client requests and checks the responses.

use std::collections::BTreeSet;

use bytes::Bytes;
use d3b::Origin;
use d3b::command;
use d3b::operation::KeyedOperation;
use d3b::{Code, DatabaseOperation, Digest, IdempotencyKey, Outcome, ReplicaId, Slot};
use d3b::{Command, Ticket};
use d3b_driver::{Event, ReadRequest, Unavailable, WriteFailure, WriteRequest};
use d3b_paxos::types::Ticks;

use super::clients::{ClientStage, SimClient, SimRequest, may_retry, may_take_effect, observe};
use super::host::Executor;
use super::machine::Machine;
use super::oracle::{Violation, ensure};
use super::tenants::LOST_RESPONSES_PERCENT;
use super::transactions::{TransactionPhase, Transactions};
use super::transfers::Program;
use super::workload::{self, Register};
use super::world::{SimEvent, World};
use crate::serializability::ObservedTransaction;
use d3b_tests::linearizability::{Observed, RegisterAction};

impl<M: Machine> World<M> {
    /// Schedules a client's next step.
    pub(super) fn wake(&mut self, index: usize, delay: u64) {
        let client = &mut self.clients[index];
        client.step += 1;
        let step = client.step;
        self.after(delay, SimEvent::Client { index, step });
    }

    /// Runs a client's next step.
    pub(super) fn client_step(&mut self, index: usize, step: u64) -> Result<(), Violation> {
        if self.clients[index].step != step {
            return Ok(());
        }
        match std::mem::replace(&mut self.clients[index].stage, ClientStage::Idle) {
            ClientStage::Idle => {
                let Some(request) = self.next_request(index) else { return Ok(()) };
                if let Register::Tenant(tenant) = request.register
                    && self.prepare_tenant_request(tenant, request.token).is_none()
                {
                    self.rest(index);
                    return Ok(());
                }
                self.history.begin(&request);
                self.submit(index, request)
            }
            ClientStage::Sending(request) => self.submit(index, request),
            stage @ (ClientStage::Waiting { .. } | ClientStage::Done) => {
                self.clients[index].stage = stage;
                Ok(())
            }
        }
    }

    fn next_request(&mut self, index: usize) -> Option<SimRequest> {
        let time = self.time;
        let client = &mut self.clients[index];
        if let Some((_, todo)) = &mut client.script {
            let Some((register, action)) = (!todo.is_empty()).then(|| todo.remove(0)) else {
                client.stage = ClientStage::Done;
                return None;
            };
            let token = self.history.token();
            let action = if let RegisterAction::Write(_) = action { RegisterAction::Write(token) } else { action };
            let key = Some(IdempotencyKey::new(format!("script {token}")).expect("a key that is well formed"));
            return Some(SimRequest::new(register, action, token, key, time));
        }
        if !self.faults_enabled {
            client.stage = ClientStage::Done;
            return None;
        }
        Some(client.draw(&self.scenario, &mut self.history, time))
    }

    /// Sends a request to a random replica, or to the one of the client's script.
    fn submit(&mut self, index: usize, mut request: SimRequest) -> Result<(), Violation> {
        let ids = self.ids();
        let client = &mut self.clients[index];
        let id = match (&client.script, &request.transaction) {
            (Some((replica, _)), _) => *replica,
            (None, Some(transaction)) if request.attempts == 0 && client.random.percent(80) => transaction.id.replica(),
            (None, _) => *client.random.pick(&ids),
        };
        let is_transfer = request.register == Register::Accounts && request.action != RegisterAction::Read;
        let reservation = match request.transaction.as_ref().map(|transaction| transaction.phase) {
            Some(TransactionPhase::Reserving { count, gap }) => Some(workload::reservation(count, gap)),
            // Instead of repeating a commit, the client rolls back.
            Some(TransactionPhase::Committing(Some(_))) if client.script.is_none() && client.random.percent(30) => {
                self.over(index, request, None);
                return Ok(());
            }
            Some(TransactionPhase::Committing(_)) => None,
            Some(TransactionPhase::Beginning | TransactionPhase::Running) | None if is_transfer => {
                return Transactions { world: self }.step(index, id, request);
            }
            Some(TransactionPhase::Beginning | TransactionPhase::Running) | None => None,
        };
        let has_locks = self.scenario.transfers_percent > 0;
        let busy_ms = if has_locks { *client.random.pick(&[0, 20, 700, 5_000]) } else { 5_000 };
        let timeout_ms = client.random.between(100, 5_000);
        let time = self.time;
        let relays = self.relays(id);
        let floor = self.oracle.visible_slot();
        if relays || self.nodes[&id].process.is_none() {
            // The replica is down, or does not respond now. The client soon tries another one.
            self.clients[index].stage = ClientStage::Sending(request);
            let delay = self.random.between(1_000, 50_000);
            self.wake(index, delay);
            return Ok(());
        }
        let committing = request.transaction.as_mut().filter(|_| reservation.is_none());
        let transaction = match committing.map(|it| Transactions { world: self }.commit(id, it)).transpose() {
            Ok(transaction) => transaction,
            Err(observed) => {
                self.over(index, request, Some(observed));
                return Ok(());
            }
        };
        let node = self.nodes.get_mut(&id).expect("a replica of this world");
        let now = node.now(time);
        let process = node.process.as_mut().expect("process was checked above");
        request.attempts += 1;
        if request.attempts == 1 {
            request.floor = floor;
            // A read-only transaction may be ordered at its snapshot, before its commit request.
            if request.transfer.as_ref().is_none_or(|transfer| transfer.program != Program::Read) {
                request.called = time;
            }
        }
        process.next_ticket += 1;
        let ticket = Ticket(process.next_ticket);
        let deadline = Ticks(now.ticks.0 + timeout_ms);
        let event = match request.action {
            RegisterAction::Read => Event::Read(ReadRequest { ticket, deadline }),
            RegisterAction::Write(_) | RegisterAction::Swap { .. } | RegisterAction::Delete => {
                let identity = process.identity;
                let origin = Origin { replica: id, incarnation: identity.incarnation, ticket };
                let client_key = request.key.clone().filter(|_| reservation.is_none());
                let operation = reservation
                    .or(transaction.map(|it| DatabaseOperation::Transaction(it).on(workload::name(workload::DATABASE))))
                    .or_else(|| self.tenants.operation(request.token).cloned())
                    .unwrap_or_else(|| workload::operation(request.register, request.action, request.token, !M::REAL));
                let busy_until = operation.waits_for_lock().then(|| Ticks(now.ticks.0 + busy_ms.min(timeout_ms)));
                let blob = operation.blob();
                if let Some(reference) = blob {
                    if node.full {
                        // The upload is refused before anything is proposed.
                        self.over(index, request, None);
                        return Ok(());
                    }
                    node.disk.blobs.put(reference, time);
                }
                let needs_serial = request.key.is_none() && operation.may_have_serial();
                let serial = needs_serial.then(|| process.serials.begin(ticket));
                let key = client_key.unwrap_or_else(|| origin.key());
                self.tenants.sent(origin, request.token);
                let digest = Digest::of(&request.token.to_le_bytes());
                let need = d3b_driver::need(&operation);
                let keyed = KeyedOperation { key, request: digest, operation };
                let command = Bytes::from(command::encode(&Command {
                    origin,
                    author: None,
                    serial,
                    counters: d3b::Counters::default(),
                    limits: None,
                    keyed,
                }));
                Event::Write(WriteRequest { ticket, command, need, blob, busy_until, deadline, extension: Ticks(0) })
            }
        };
        self.note(700 + request.token, |_| {
            let SimRequest { register, action, token, .. } = &request;
            format!("client {index} asks {id}: {action:?} on {register:?}, token {token}")
        });
        self.await_response(index, request, id, ticket, timeout_ms);
        self.event(id, event)
    }

    /// Makes a client wait for the response to a request that times out after `timeout_ms`.
    fn await_response(
        &mut self,
        index: usize,
        request: SimRequest,
        replica: ReplicaId,
        ticket: Ticket,
        timeout_ms: u64,
    ) {
        self.waiting.insert((replica, ticket.0), index);
        let client = &mut self.clients[index];
        client.stage = ClientStage::Waiting { request, replica, ticket };
        client.step += 1;
        let step = client.step;
        self.after(timeout_ms * 1_000 + 1_000_000, SimEvent::ClientTimeout { index, step });
    }

    /// A client gives up waiting. It ignores a later response.
    pub(super) fn client_gives_up(&mut self, index: usize, step: u64) -> Result<(), Violation> {
        if self.clients[index].step != step {
            return Ok(());
        }
        self.give_up(index);
        Ok(())
    }

    /// The clients of a process that has died see their connections break, and stop waiting.
    pub(super) fn abandon_clients(&mut self, id: ReplicaId) {
        let waiting: Vec<usize> = self.waiting.range((id, 0)..=(id, u64::MAX)).map(|(_, index)| *index).collect();
        for index in waiting {
            self.give_up(index);
        }
    }

    /// The files of writes that are in flight at a replica. The replica must not drop them.
    pub(super) fn pinned(&self, id: ReplicaId) -> BTreeSet<Digest> {
        let waiting = self.waiting.range((id, 0)..=(id, u64::MAX));
        let files = waiting.filter_map(|(_, index)| match &self.clients[*index].stage {
            ClientStage::Waiting {
                request:
                    SimRequest {
                        register: Register::File(_) | Register::Database,
                        action: RegisterAction::Write(value),
                        ..
                    },
                ..
            } => Some(workload::blob(*value).digest),
            ClientStage::Waiting { request, .. } => Some(self.tenants.operation(request.token)?.blob()?.digest),
            ClientStage::Idle | ClientStage::Sending(_) | ClientStage::Done => None,
        });
        files.collect()
    }

    /// Ends all requests at the end of the run. Without a response, their outcome is unknown.
    pub(super) fn abandon_everything(&mut self) {
        for client in &mut self.clients {
            if let ClientStage::Waiting { request, .. } | ClientStage::Sending(request) = &client.stage
                && request.attempts > 0
            {
                self.history.end(request, Some(Observed::Unknown), self.time);
            }
            client.stage = ClientStage::Done;
        }
    }

    /// A client stops waiting for a response. Its request may still have an effect.
    fn give_up(&mut self, index: usize) {
        let stage = std::mem::replace(&mut self.clients[index].stage, ClientStage::Idle);
        let ClientStage::Waiting { request, replica, ticket } = stage else { return };
        self.waiting.remove(&(replica, ticket.0));
        self.take_back(index, request, true);
    }

    /// An attempt has failed. The request is sent again, or ends.
    fn take_back(&mut self, index: usize, mut request: SimRequest, may_have_executed: bool) {
        request.may_have_executed |= may_have_executed;
        if may_retry(&request) || self.clients[index].script.is_some() {
            self.clients[index].stage = ClientStage::Sending(request);
            let delay = self.random.between(1_000, 100_000);
            self.wake(index, delay);
            return;
        }
        self.over(index, request, None);
    }

    pub(super) fn rest(&mut self, index: usize) {
        self.clients[index].stage = ClientStage::Idle;
        let usual = if self.clients[index].script.is_some() { 1_000 } else { self.scenario.rest_us };
        let delay = self.random.around(usual);
        self.wake(index, delay);
    }

    pub(super) fn over(&mut self, index: usize, request: SimRequest, observed: Option<Observed>) {
        let is_rolled_back = request.transaction.as_ref().is_some_and(|it| Transactions { world: self }.close(it));
        let observed = observed.or((request.may_have_executed && !is_rolled_back).then_some(Observed::Unknown));
        self.history.end(&request, observed, self.time);
        self.rest(index);
    }

    /// The client that waits for a response, with its request; `None` if it has given up.
    fn addressee(&mut self, id: ReplicaId, ticket: Ticket) -> Option<(usize, SimRequest)> {
        let index = self.waiting.remove(&(id, ticket.0))?;
        match std::mem::replace(&mut self.clients[index].stage, ClientStage::Idle) {
            ClientStage::Waiting { request, .. } => Some((index, request)),
            ClientStage::Idle | ClientStage::Sending(_) | ClientStage::Done => None,
        }
    }

    /// A driver has responded to a write.
    pub(super) fn write_done(
        &mut self,
        id: ReplicaId,
        ticket: Ticket,
        result: Result<(Slot, Outcome), WriteFailure>,
    ) -> Result<(), Violation> {
        if let Some(process) = &mut self.node(id).process {
            process.serials.end(ticket);
        }
        let Some((index, mut request)) = self.addressee(id, ticket) else { return Ok(()) };
        self.note(800 + request.token, |_| {
            format!("{id} responds to client {index}, token {}: {result:?}", request.token)
        });
        if let Some(TransactionPhase::Reserving { count, .. }) = request.transaction.as_ref().map(|it| it.phase) {
            let outcome = result.ok().map(|(_, outcome)| outcome);
            return Transactions { world: self }.reserved(index, request, count, outcome);
        }
        match &result {
            Ok((_, outcome)) => {
                Transactions { world: self }.check_lease(&request, outcome.as_ref().err().map(|it| it.code))?;
            }
            Err(WriteFailure::Busy) => Transactions { world: self }.check_lease(&request, Some(Code::Busy))?,
            Err(_) => {}
        }
        Transactions { world: self }.settle(id, &mut request, result.as_ref().map(|(_, outcome)| outcome));
        match result {
            Ok((slot, outcome)) => {
                self.oracle.mark_visible(slot);
                ensure!(self.node(id).applied() >= slot, "{id} responds from slot {slot} before it has applied it");
                ensure!(!self.node(id).awaits_rebuild, "{id} is quarantined and acknowledges a write");
                self.check_shown(id)?;
                if matches!(request.register, Register::Tenant(_)) && self.random.percent(LOST_RESPONSES_PERCENT) {
                    self.take_back(index, request, true);
                    return Ok(());
                }
                let observed = observe(&request, &outcome);
                // The outcome depends on the data, and that of a corrupted replica is wrong. A write budget counts the old row, which
                // may be larger or smaller there.
                let has_budget = self.oracle.core.chosen().get(&slot).is_some_and(|entry| entry.stamp.budget.is_some());
                let depends = matches!(request.action, RegisterAction::Swap { .. } | RegisterAction::Delete)
                    || request.transfer.is_some()
                    || matches!(request.register, Register::Row(_)) && has_budget;
                let observed = if depends && self.node(id).diverged { Some(Observed::Unknown) } else { observed };
                if outcome.is_ok() {
                    self.check_media(id, slot, &request)?;
                }
                self.over(index, request, observed);
            }
            // Without a retry, the final checks show that the write never takes effect.
            Err(WriteFailure::Busy) if self.clients[index].script.is_none() => {
                Transactions { world: self }.handle_busy(index, request);
            }
            Err(failure) => self.take_back(index, request, may_take_effect(&failure)),
        }
        Ok(())
    }

    /// Demands that a majority holds a file that was just acknowledged, unless it is overwritten already.
    fn check_media(&mut self, id: ReplicaId, slot: Slot, request: &SimRequest) -> Result<(), Violation> {
        let (Register::File(_), RegisterAction::Write(value)) = (request.register, request.action) else {
            return Ok(());
        };
        let digest = workload::blob(value).digest;
        let has_another = |node: &super::node::Node<M>| {
            let value = node.process.as_ref().map(|process| process.machine.read_register(request.register));
            node.applied() >= slot && value.is_some_and(|value| value != Ok(super::machine::file_value(&digest)))
        };
        if has_another(&self.nodes[&id]) {
            return Ok(());
        }
        // A replica may have lost its disk after it had confirmed the file. One that is ahead may have dropped the file
        // because it was overwritten.
        let lost = |node: &super::node::Node<M>| node.wiped || node.outdated;
        let holds = |node: &super::node::Node<M>| lost(node) || node.disk.blobs.holds(&digest) || has_another(node);
        let holders: BTreeSet<ReplicaId> = self.nodes.values().filter(|node| holds(node)).map(|node| node.id).collect();
        // The replica that counted the holders may have known an earlier configuration.
        let enough = self.oracle.core.configurations().any(|configuration| {
            configuration.voters().filter(|id| holders.contains(id)).count() >= configuration.majority()
        });
        ensure!(enough, "a file was acknowledged that only {holders:?} hold");
        Ok(())
    }

    /// A driver has decided whether a read may run.
    pub(super) fn read_done(
        &mut self,
        id: ReplicaId,
        ticket: Ticket,
        result: Result<Slot, Unavailable>,
    ) -> Result<(), Violation> {
        if let (Ok(slot), Some(process)) = (&result, &mut self.node(id).process)
            && process.machine.applied() < *slot
        {
            process.reads.push((ticket, *slot));
            return Ok(());
        }
        Executor { world: self, at: id }.read_done(ticket, &result);
        let Some((index, request)) = self.addressee(id, ticket) else { return Ok(()) };
        match result {
            Ok(_) if self.is_unverified(id) => self.take_back(index, request, false),
            Ok(slot) => {
                self.check_shown(id)?;
                ensure!(!self.node(id).awaits_rebuild, "{id} is quarantined and serves a read");
                let floor = request.floor;
                let applied = self.node(id).applied();
                ensure!(slot >= floor, "{id} reads as of slot {slot}, but slot {floor} was reported before the read");
                if request.register == Register::Accounts {
                    return self.accounts_read(id, index, request);
                }
                let process = self.node(id).process.as_ref().expect("a process that has just responded");
                if !process.machine.corrupt().is_empty() {
                    self.take_back(index, request, false);
                    return Ok(());
                }
                let value = process.machine.read_register(request.register).map_err(Violation)?;
                self.oracle.mark_visible(applied);
                self.note(900 + request.token, |_| {
                    format!("{id} responds to client {index}, token {}: {value}", request.token)
                });
                // What a corrupted replica reads is ignored.
                let observed = (!self.nodes[&id].diverged).then_some(Observed::Value(value));
                self.over(index, request, observed);
            }
            Err(_) => self.take_back(index, request, false),
        }
        Ok(())
    }

    /// A client reads all accounts.
    fn accounts_read(&mut self, id: ReplicaId, index: usize, request: SimRequest) -> Result<(), Violation> {
        let read = self.read_accounts(id)?;
        self.oracle.mark_visible(self.nodes[&id].applied());
        self.note(900 + request.token, |_| {
            format!("{id} responds to client {index}, token {}: {read:?}", request.token)
        });
        if !self.nodes[&id].diverged {
            let transaction =
                ObservedTransaction { read, written: Vec::new(), called: request.called, returned: self.time };
            self.history.transfers.push((None, transaction));
        }
        self.over(index, request, None);
        Ok(())
    }

    /// Demands that a stale read finds a value that some client has written.
    pub(super) fn check_stale(&mut self, id: ReplicaId, register: Register) -> Result<(), Violation> {
        if self.node(id).diverged {
            return Ok(());
        }
        self.read_accounts(id)?;
        let Some(process) = &self.nodes[&id].process else { return Ok(()) };
        process.machine.follow(&mut self.history.live)?;
        // The tables may not exist yet.
        let Ok(value) = process.machine.read_register(register) else { return Ok(()) };
        let known = self.history.written.get(&register).is_some_and(|written| written.contains(&value));
        ensure!(value == 0 || known, "{id} has {value} in {register:?}, which no client wrote");
        Ok(())
    }

    /// Adds a client that sends these requests to one replica, one after another.
    pub(super) fn add_scripted(&mut self, replica: ReplicaId, todo: Vec<(Register, RegisterAction)>) {
        let mut client = SimClient::new(self.random.fork());
        client.script = Some((replica, todo));
        self.clients.push(client);
        self.wake(self.clients.len() - 1, 0);
    }
}
