// The responses of the HTTP API, as far as the page uses them. Only the type checker reads this file.

/**
 * @typedef {object} Overview
 * @property {string} ring
 * @property {string} node
 * @property {"cache" | "sidecar" | "state"} service
 * @property {{status: "healthy" | "degraded" | "unavailable", reasons: string[]}} health
 * @property {string | null} stale
 * @property {{name: string, role: "read" | "write" | "admin", prefixes: string[] | null}} [token]
 * @property {number} replicas
 * @property {string} consistency
 * @property {{summary: string, missing: string[]}} [durability]
 * @property {Capacity} [capacity]
 * @property {number | null} default_ttl
 * @property {boolean} sliding
 * @property {Alert[]} alerts
 * @property {Member[]} nodes
 * @property {Partition[]} partitions
 * @property {{key: string, truncated: boolean, per_second: number, node: string}[]} hot_keys
 */

/** @typedef {{name: string, node: string | null, detail: string, hint: string, raised_seconds_ago: number}} Alert */

/**
 * @typedef {object} Capacity
 * @property {number} used_bytes
 * @property {number} capacity_bytes
 * @property {number} quota_bytes
 * @property {string | null} quota_set_by
 * @property {number | null} fullest_partition
 * @property {number} fullest_partition_bytes
 * @property {boolean} partial
 */

/**
 * @typedef {object} Member
 * @property {string} node
 * @property {string} state
 * @property {string | null} zone
 * @property {string} version
 * @property {number} owned
 * @property {boolean} coordinator
 * @property {boolean} cordoned
 * @property {boolean} suspended
 * @property {{cpu: number, degraded: string | null, consumer?: Consumer} | null} load
 * @property {Activity | null} activity
 */

/**
 * @typedef {object} Activity
 * @property {number} requests_per_second
 * @property {number | null} resident_bytes
 * @property {number} entry_bytes
 * @property {number | null} owned_entries
 * @property {number | null} capacity_bytes
 * @property {number | null} evicted
 * @property {number | null} lease_margin_seconds
 */

/**
 * @typedef {object} Consumer
 * @property {string} stream
 * @property {number} lag
 * @property {Record<string, number>} partitions
 * @property {number} handled
 * @property {number} failures
 * @property {number} dead_lettered
 * @property {number} blocked_keys
 */

/**
 * @typedef {object} Partition
 * @property {number} partition
 * @property {string | null} owner
 * @property {number} epoch
 * @property {boolean} served
 * @property {string[]} in_sync
 * @property {boolean} [under_replicated]
 * @property {string} [moving_to]
 * @property {{hint: string, lost: string[]}} [waits]
 */

/** @typedef {{seconds_ago: number} & Record<string, number | null>} Sample */
/**
 * @typedef {{at: string, type: string, node: string, detected_by?: string, why?: string, reason?: string}} RingEvent
 */

export {};
