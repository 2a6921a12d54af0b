// Converts message bodies to text. backend/bodies.py does the same for the backend.

/**
 * Returns a body's text, which is empty for a deleted message. Moderation limits users to strings,
 * but the dashboard and other backends can send any JSON.
 * @param {unknown} body
 * @returns {string}
 */
export function textOf(body) {
  const text = (body instanceof Object && "text" in body ? body.text : body) ?? "";
  return typeof text === "string" ? text : JSON.stringify(text);
}
