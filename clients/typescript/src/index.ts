/** Forks, undoes and maps running virtual machines of a Forky Pig cluster. Begin with {@link Cluster}. */

/// <reference types="node" preserve="true" />

export type { CallOptions } from "./api.js";
export type { ApplyOptions } from "./apply.js";
export { Cluster, type ClusterOptions, type CreateOptions } from "./cluster.js";
export { CommandError, ConflictError, ForkyPigError, type Reason, type Result } from "./errors.js";
export type { ForwardedPort, ForwardOptions } from "./forward.js";
export type { ApplyResponse, BisectResponse, Difference, History, UndoResponse } from "./gen/forkypig/v1/history_pb.js";
export type { Lease } from "./lease.js";
export { type BisectOptions, type ForkOptions, type Forks, Snapshot, Source, Vm } from "./machines.js";
export type { MapOptions } from "./map.js";
export type { Command, Egress, Input } from "./messages.js";
export type { RunEvent, RunOptions } from "./run.js";
