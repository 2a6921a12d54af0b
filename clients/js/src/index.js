// Entry point of the Ringpost client. See README.md for usage.

export { connect } from "./client.js";
export { RingpostError } from "./errors.js";
