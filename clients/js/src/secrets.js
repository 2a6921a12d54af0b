// Reads key and secret files as the nodes do. See docs/reference/key-files.md.

/**
 * Returns the lines of a file, without comments, blank lines, byte order marks and the whitespace
 * around them.
 * @param {string | undefined} file
 */
export const secretsOf = (file) =>
  (file ?? "")
    .replaceAll("\ufeff", "")
    .split("\n")
    .map((line) => line.replace(/(^|\p{White_Space})#.*/su, ""))
    .map((line) => line.replace(/^\p{White_Space}+|\p{White_Space}+$/gu, ""))
    .filter(Boolean);
