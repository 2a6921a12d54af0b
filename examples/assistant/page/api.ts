/** Calls the backend, and throws its error message if the request fails. */
export async function call(method: string, path: string, json?: object) {
  const headers = json && { "content-type": "application/json" };
  const response = await fetch(path, { method, headers, body: JSON.stringify(json) });
  if (!response.ok) throw new Error(await response.text());
  return response;
}

export const showError = (error: Error) => alert(error.message);
