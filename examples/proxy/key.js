/**
 * Returns whether a request was routed by this room's name, given its `Ringpost-Key` header. If it
 * was not, the room may belong to another instance, and opening it here would split it.
 */
export function isRoutedBy(room, header) {
  try {
    return Boolean(header) && decodeURIComponent(header) === room;
  } catch {
    // The key is not valid UTF-8.
    return false;
  }
}
