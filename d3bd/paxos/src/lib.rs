//! The d3b consensus core: Multi-Paxos over a single replicated log, for one to nine voters.
//!
//! Every replica stores a copy of the log and applies its entries in order, so all replicas reach the same state. An
//! entry is *chosen* once it is durable on a majority of voters. From then on its slot can never hold a different
//! value, regardless of crashes and of lost, duplicated or reordered messages.
//!
//! The core is deterministic. It performs no I/O, reads no clock, spawns no threads and uses no external randomness, so
//! the daemon, the simulator and the model checker all run the same code. A *driver* runs it in a loop:
//!
//! 1. Pass each event (a message, a proposal, a completed log write) to [`Replica::step`], and call [`Replica::tick`]
//!    when a timeout is due.
//! 2. Call [`Replica::ready`] and process the result: persist a batch, send messages, apply entries.
//!
//! # Source layout
//!
//! - `interface.rs`, `message.rs` and `types.rs` define the inputs and outputs.
//! - `replica.rs` dispatches each input to the current role: `follower.rs`, `candidate.rs` or `leader.rs`. State shared
//!   by all roles is in `common.rs`.
//! - `acceptor.rs` holds the promise and the accepted records. Safety depends on this module.
//! - `progress.rs`, `reads.rs` and `quorum.rs` implement flow control, linearizable reads and quorum arithmetic.
//! - `configuration.rs` and `voided.rs` define cluster membership and reconfiguration.
//! - `formation.rs` and `starts.rs` implement cluster bootstrap and disk rollback detection, which the driver runs
//!   before a replica may vote.
//!
//! # Terminology
//!
//! - **Slot**: a position in the log. **Entry**: the value in a slot.
//! - **Ballot**: a proposal number, (round, replica). Each campaign that sends a `Prepare` has a unique ballot.
//! - **Quorum**: a majority of the voters. Any two quorums intersect.
//! - **Promise**: the ballot below which a replica no longer accepts anything.
//! - **Accepted**: written to one replica's disk for a given slot and ballot. A **record** is an entry with its slot
//!   and ballot.
//! - **Chosen**: accepted by a quorum at the same ballot.
//! - **Commit index**: the end of the log prefix that is known to be chosen. **Applied**: the last slot that the state
//!   machine has applied. **Log base**: the first slot still in the log. Invariant: `base - 1 <= applied <= commit <=
//!   last`.
//! - **Run**: the contiguous records that a follower holds at its leader's ballot, from its commit index to **upto**.
//! - **Barrier**: the no-op that a new leader proposes after all entries found in phase 1.
//! - **Heartbeat round**: a sequence number in each heartbeat, echoed in the acknowledgement.
//! - **Configuration**: the cluster's membership. **Epoch**: a configuration's sequence number. **Learner**: a member
//!   that does not vote yet. **Read replica**: a learner that is never promoted.
//! - **Snapshot**: the state machine as of some slot, which replaces the log up to that slot.
//!
//! # Protocol overview
//!
//! Paxos chooses one value for one slot ([Lamport] §2). Multi-Paxos runs one instance per slot, and all slots share the
//! ballots and the promise ([Lamport] §3), so one election covers any number of writes. The scenes in
//! `tests/consensus/golden/scenes` trace every message and disk write for each case below.
//!
//! ## Writes (scene 01)
//!
//! 1. The leader's driver submits [`Input::Propose`]. `Leader::propose` stamps the command with the log time and a
//!    seed, and assigns it the next slot.
//! 2. [`Replica::ready`] returns the record as a batch to persist, together with an `Accept` message for each peer.
//!    Accepts are pipelined up to a byte limit.
//! 3. A follower appends the entry in `Acceptor::accept`, and responds with `Accepted` once it is durable.
//! 4. `Leader::advance` counts the acknowledgements. The slot is chosen once it is durable on a quorum at the leader's
//!    ballot. The quorum does not have to include the leader.
//! 5. The next `Accept` carries the new commit index. A replica applies the slot once it has learned the commit index
//!    and holds the entry durably at the ballot of the leader that announced it.
//!
//! ## Elections (scenes 02, 03 and 13)
//!
//! 1. When a follower's election timeout expires, `start_pre_vote` asks the voters whether they would support a
//!    campaign ([Ongaro] §9.6). Pre-votes are not persisted, so a partitioned replica cannot disrupt a healthy leader.
//! 2. If a quorum agrees, `start_campaign` picks a ballot higher than any that this replica has promised or seen. Once
//!    the ballot is durable, the candidate sends `Prepare`. This is *phase 1*, run once for all slots above its commit
//!    index.
//! 3. A voter promises the ballot (`Acceptor::promise`). Once the promise is durable, it responds with all of its
//!    records for those slots, in chunks if necessary.
//! 4. With promises from a quorum that includes itself, the candidate becomes the leader (`Replica::lead_if_promised`)
//!    and starts *phase 2*. In each slot, it re-proposes the value that was accepted at the highest ballot. It then
//!    proposes the barrier, followed by new commands.
//!
//! A campaign takes two sequential fsyncs plus one round trip per chunk, which can exceed the election timeout on slow
//! disks. A voter therefore restarts its timeout when its promise becomes durable and whenever the candidate requests
//! another chunk, and rejects pre-votes in the meantime. Failed campaigns back off exponentially.
//!
//! ## Linearizable reads (scenes 04 and 09)
//!
//! The leader records its commit index and sends a heartbeat. Once a quorum has acknowledged the heartbeat, the
//! recorded value is the *read index*: the read is linearizable on any replica that has applied that slot ([Ongaro]
//! §6.4). No clock is involved. See `reads.rs` for details.
//!
//! ## Stepping down (scenes 08 and 12)
//!
//! - A leader steps down if it does not hear from a quorum within an election timeout (check-quorum, [Ongaro] §6.2).
//! - A message may take longer to transfer than the election timeout. While it arrives ([`Input::Receiving`]), the receiver
//!   restarts its timeout, and [reports](message::Message::Receiving) the progress so that the sender does too.
//! - A leader that encounters a higher promise starts a pre-vote in order to campaign with a higher ballot.
//! - To transfer leadership, the leader asks its successor to campaign immediately ([Ongaro] §3.10). It steps down at
//!   the first sign of that campaign, which may be a `Nack`.
//!
//! # Safety
//!
//! **At most one value is chosen per slot.** This is the standard Paxos argument ([Lamport] §2.2, P2c), and it follows
//! from two facts:
//!
//! - A ballot has one value per slot. Each ballot belongs to one leader, which never reuses it: the ballot is durable
//!   before its first `Prepare` is sent, and every campaign starts above the durable promise, even after a restart.
//! - A leader proposes the highest-ballot value accepted by any member of its quorum. If a value was already chosen,
//!   that quorum intersects the one that chose it, so the leader finds that value.
//!
//! This assumes fixed membership; "Reconfiguration" below lifts that assumption. Five details matter:
//!
//! 1. **A promise is binding immediately, but is sent only once it is durable** (`acceptor.rs`). Older `Accept`s are
//!    rejected as soon as a `Prepare` arrives. A crash before the fsync loses only a promise that no other replica has
//!    seen.
//! 2. **Logs have no gaps, and their tails are never truncated.** A follower accepts an `Accept` only if it overlaps or
//!    directly follows its run, and otherwise requests the missing entries. A single slot number therefore acknowledges
//!    many slots. Records from older ballots beyond the run are kept until they are overwritten, because they may be
//!    chosen. Late or duplicate messages are harmless, since a ballot has one value per slot.
//! 3. **The commit index alone does not permit a replica to apply an entry.** If slot 7 is chosen, the *local* record
//!    in slot 7 may still be left over from an older ballot. Only a record at or above the ballot of the leader that
//!    announced the commit is known to be the chosen one. A replica's commit index is therefore the highest value that
//!    `min(leader_commit, upto_durable)` has ever reached. After a restart it starts at the applied slot, or at its
//!    last [persisted value](PersistBatch::commit) if that is higher, and the leader resends the rest (scenes 10 and 11).
//! 4. **A leader counts only entries that are durable at its own ballot** (scene 16). An entry that a quorum holds at
//!    older ballots is not necessarily chosen ([Raft] §5.4.2). It becomes chosen when a quorum accepts it again.
//! 5. **A leader confirms no reads until its barrier is chosen** (scene 09). A new leader has every acknowledged write
//!    in its log, but does not yet know that they are all chosen, so its commit index may lag behind what clients have
//!    seen. Once the barrier is chosen, so is everything before it ([Ongaro] §6.4, step 1).
//!
//! **Reads are linearizable.** Every write acknowledged before the read was chosen at or below the confirming leader's
//! ballot, so it is at or below the read index. Nothing can have been chosen at a higher ballot by then: that requires
//! promises from a quorum, and one of those voters would have rejected the heartbeat. Acknowledgements of earlier
//! heartbeats confirm nothing, and no two processes use the same request ID. A follower's request carries its promise.
//! If that matches the leader's ballot, the request is itself an acknowledgement sent after the reads began, which is
//! sufficient when two voters form a quorum.
//!
//! **A replica that has lost its disk never votes** (scene 14), because it has lost its promises. The configuration
//! records each member's disk ID, and a replica on any other disk is permanently evicted (`formation.rs`).
//!
//! **A replica on a rolled-back disk never votes** (`starts.rs`). A restored VM snapshot has the right disk ID, but has
//! lost later promises and records. Only the other members can detect this. Every process therefore generates a new
//! *start ID*, and votes only once that ID is durable on a quorum that includes itself. A member rejects a start ID if
//! the replica's history is missing the last one that the member recorded.
//!
//! - *With an even number of voters n, detection is guaranteed.* The last start ID s before the rollback is durable on
//!   n/2 other voters. The stale copy must also contact n/2 others. There are only n - 1 others, so at least one of
//!   them has recorded s and rejects the copy.
//! - *With an odd number, the two groups can be disjoint.* With three replicas, the first may have announced s only to
//!   the second, while the copy contacts only the third. A replica therefore announces its start ID to every other
//!   member as soon as that member is reachable. At startup it also waits for all reachable voters and learners, for
//!   at most an election timeout.
//! - *One case is undetectable:* a stale copy that reaches only members that have been down since the copy was made.
//! - A copy made after s contains s. A process therefore renews its start ID periodically, and a member's
//!   acknowledgement includes the last slot known to have been durable on that replica.
//!
//! None of this depends on clocks. Timeouts, pre-votes, check-quorum, connection resets and leadership transfers affect
//! which replica leads and when, but never which value is chosen.
//!
//! # Log time
//!
//! The leader stamps each entry with its wall clock, adjusted to be later than all earlier stamps in its log, and
//! capped at a fixed distance ahead of the quorum's clocks. Re-proposed entries keep their stamps. Stamps therefore
//! increase along any one leader's log.
//!
//! Phase 1 may find entries from several leaders, with decreasing stamps. For example, an old leader leaves slot 6 on a
//! minority. Another leader, unaware of slot 6, later stamps slot 5. The next leader finds both, and slot 6 has the
//! earlier time. In this case, neither slot 6 nor any later slot is chosen. Proof: if slot 6 had been chosen at ballot
//! b, every acceptor in that quorum would also hold, in slot 5, either the value from b's leader or a chosen value,
//! which b's leader also had. Either way that value would be chosen in slot 5, phase 1 would find it (P2c), and b's
//! leader would have given slot 6 a later stamp. The new leader therefore discards everything from the first slot at
//! which the ballot decreases and the stamp does not increase, and places its barrier there.
//!
//! # Reconfiguration
//!
//! A configuration is a log entry. The configuration in slot s governs the slots above s, up to the next configuration
//! ([Lamport] §3). Each membership change affects one member: it adds a learner, promotes a learner, or removes a
//! member. Learners receive and acknowledge all entries, but do not count toward quorums and make no promises to
//! members of their own configuration. A change proceeds as follows (scenes 18 to 21):
//!
//! 1. A leader whose barrier is chosen proposes the configuration, and **nothing after it**. Phase 1 follows the same
//!    rule: a leader that finds a newer configuration re-proposes it and discards all later entries.
//! 2. Once the configuration is chosen, each replica that holds it **adopts** it: the replica persists it, and switches
//!    to it when it is durable. Until then, the replica's commit index does not pass that slot, and the replica does
//!    not campaign.
//! 3. After adopting a configuration, the leader picks a **new ballot** and runs phase 1 with the new quorum. It keeps
//!    its ballot only if it proposed the configuration itself and the members are the same, as in a void (scene 23).
//!
//! Every message carries the sender's epoch. A replica rejects requests from an older epoch, except a member's request
//! for a read index, and responds with its own configuration ([`Message::Superseded`](message::Message::Superseded)). It
//! serves requests from a newer epoch, except a leadership transfer. Responses are valid regardless of the sender's
//! epoch.
//!
//! *Safety argument.* The claim is the same as above, with "quorum" now meaning a quorum of the configuration that
//! governs the slot: if a value is chosen in a slot, every later ballot proposes either that value or nothing there. A
//! ballot belongs to the configuration that its leader had adopted when it campaigned. Consider the configuration with
//! epoch e, chosen in slot s, and let t be the slot of the next configuration, if any.
//!
//! 1. **Slots above s, up to t.** Configuration e governs them. For ballots of e this is plain Paxos, because the
//!    accepting quorum and the promising quorum belong to the same configuration.
//! 2. **Ballots of e cannot choose slots above t.** A quorum of e chose slot t at some ballot b.
//!    - A ballot of e *below* b cannot choose anything after t. A leader that proposes there must have a different
//!      value in slot t, or it would have stopped at the configuration. Runs have no gaps, so that different value
//!      would also be chosen in slot t.
//!    - A ballot of e *above* b has a promise from an acceptor of b. Its leader either finds the configuration in slot
//!      t or already has it in its committed log, and stops there. This is why **a replica with an unadopted chosen
//!      configuration must not campaign**: since slot t is committed, its phase 1 would start at t + 1 and find no
//!      configuration, and it would propose in slots that its quorum does not govern.
//! 3. **Slots up to s, at a ballot of e.** A replica that adopted e from the log holds the chosen value in each of
//!    these slots, and its phase 1 starts above s. A replica that only received e out of band may not have them, and
//!    re-proposes them. It finds the chosen values because **quorums of consecutive configurations intersect**: one of
//!    its promises comes from an acceptor of slot s in the configuration before e. That acceptor holds the slots below
//!    s either as committed or in its run at the ballot that chose s. By induction over ballots, both are the chosen
//!    values. No higher ballot has a different value there, because it found its values by the same rule. Finally, the
//!    acceptor accepted slot s before promising this ballot, because e was adopted only after slot s was chosen.
//! 4. **Each epoch has exactly one configuration.** Only leaders of e propose epoch e + 1, in slots above s, and the
//!    first such proposal to be chosen ends their range of slots. A competing leader may have left a different
//!    configuration with epoch e + 1 on a minority, in a later slot. The next leader may find and re-propose it, but it
//!    has no effect because its epoch is not above the adopted one. A replica that receives both in one run discards
//!    the second when it adopts the first.
//!
//! *Why a leader may keep its ballot.* The ballot then also belongs to epoch e + 1, and needs a phase 1 for the slots
//! above t. It already has one: its promises cover all later slots, and come from a quorum of the same members. They
//! reported nothing there that could be chosen, because the leader proposed slot t after its barrier. This does not hold
//! for a leader that found the configuration in phase 1 and ignored the rest.
//!
//! *Why responses from any epoch are valid.* A response identifies the ballot, nonce or read that it belongs to. A
//! promise binds an acceptor, not a configuration: the acceptor reports its records truthfully, and rejects lower
//! ballots whichever configuration it adopts. The receiver decides whose responses count. New members could not wait
//! until they have adopted the configuration that adds them in any case: they learn it from its leader, which first
//! needs their promises.
//!
//! *Reads.* A leader of e confirms a read with a quorum of e. Suppose that a quorum of a later configuration had
//! already acknowledged a write. Then slot t was chosen. If it was chosen at a higher ballot than this leader's, a
//! voter in both quorums has promised that ballot and will not acknowledge this leader. If it was chosen at a lower
//! ballot, phase 1 found the configuration in slot t. For this reason, **a leader that finds a configuration has no
//! barrier** and confirms no reads: it cannot know what follows slot t (scene 21). It picks a new ballot as soon as it
//! has adopted the configuration.
//!
//! *Restarts.* A replica that adopted a configuration from the log durably holds the chosen value in every slot up to
//! it. After a restart, its commit index is therefore at least the configuration's slot ([`Restored::commit_durable`]),
//! even if its state machine is behind. Without this rule, its phase 1 would query the new members about slots of older
//! configurations. This does not apply to a replica that **received the configuration out of band**, which may not have
//! those slots and must query them, per point 3. That is the case for a joining replica, and for one whose driver
//! stored the configuration from a [`Reply::Superseded`].
//!
//! The driver must store that configuration, because it may have removed all the replicas that adopted it. Those
//! replicas never campaign, and the rest may be unable to form a quorum without them. A removed replica therefore still
//! responds to requests with its newer configuration, and does nothing else. Replicas trust such a response only from
//! members of their own configuration.
//!
//! # Log compaction
//!
//! Entries that the state machine has durably applied can be removed from the start of the log. [`Input::Compact`] raises
//! the log base. The record at the base is kept, because the next leader continues from its log time. This is safe
//! because every slot below the base is chosen and is reflected in the state machine.
//!
//! A promise then contains only records from the base onward, and reports the base. A candidate whose phase 1 starts
//! below the base cannot learn the chosen values in between and would treat those slots as unused, so it **abandons its
//! campaign**. A leader that is asked for slots below its base responds with
//! [`Message::Behind`](message::Message::Behind) and keeps sending heartbeats, which reveal when the follower has
//! caught up. In both cases the driver receives [`Reply::Behind`] and fetches a snapshot (scene 22).
//!
//! A snapshot consists of the state machine as of a slot, the record in that slot, and a configuration. To install it,
//! the replica restarts with both `applied` and the log base at that slot:
//!
//! - The promise and all records above the slot are kept, because other replicas rely on them.
//! - An existing record in that slot is replaced only by one with a higher ballot.
//! - The snapshot's configuration replaces an older one. It is treated as adopted from the log if its slot is not above
//!   the snapshot's.
//!
//! # Limitations
//!
//! - The core promotes a learner on the driver's request, without checking that the learner has caught up.
//! - There are no leader leases, so no read depends on a clock.
//! - Byzantine faults are not tolerated. Messages that no correct replica would send are dropped: those from another
//!   cluster, and those with out-of-order records, an implausible ballot or an oversized payload.
//!
//! # References
//!
//! - L. Lamport, [*Paxos Made Simple*][Lamport], 2001. Section 2 covers single-decree Paxos, and section 3 Multi-Paxos.
//! - T. Chandra, R. Griesemer and J. Redstone, [*Paxos Made Live: An Engineering Perspective*][Chandra], 2007.
//!   Discusses disk corruption, membership and snapshots in a production system.
//! - R. van Renesse and D. Altinbuken, [*Paxos Made Moderately Complex*][Renesse], 2015. Describes the complete
//!   multi-decree protocol.
//! - D. Ongaro and J. Ousterhout, [*In Search of an Understandable Consensus Algorithm*][Raft], 2014. Section 5.4.2
//!   shows why acknowledgements cannot be counted across ballots.
//! - D. Ongaro, [*Consensus: Bridging Theory and Practice*][Ongaro], 2014. See sections 3.10 (leadership transfer), 6.2
//!   (check-quorum), 6.4 (read index) and 9.6 (pre-vote).
//!
//! [Lamport]: https://lamport.azurewebsites.net/pubs/paxos-simple.pdf
//! [Chandra]: https://doi.org/10.1145/1281100.1281103
//! [Renesse]: https://doi.org/10.1145/2673577
//! [Raft]: https://raft.github.io/raft.pdf
//! [Ongaro]: https://github.com/ongardie/dissertation

mod acceptor;
mod candidate;
mod common;
pub mod configuration;
mod follower;
pub mod formation;
pub mod interface;
mod leader;
pub mod message;
mod progress;
mod quorum;
mod reads;
pub mod replica;
pub mod starts;
pub mod types;
mod voided;

pub use interface::{
    ConfirmedRead, CoreSettings, Input, PeerStatus, PersistBatch, Proposal, Ready, Reply, Restored, Role, Status,
    Storage, StorageError,
};
pub use replica::Replica;
