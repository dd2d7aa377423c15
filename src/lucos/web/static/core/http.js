/** One request to one host. */

export class ApiError extends Error {
  /**
   * @param {{message: string, hint?: string | null, kind?: string, cause?: string}} failure
   * @param {number} status 0 if no answer came
   * @param {string} operation its id, if one was started
   */
  constructor({ message, hint, kind = "", cause = "" }, status = 0, operation = "") {
    super(message, { cause });
    this.hint = hint ?? "";
    this.kind = kind;
    this.status = status;
    this.operation = operation;
  }

  /** @param {unknown} error */
  static of(error) {
    if (error instanceof ApiError) return error;
    return new ApiError({ message: error instanceof Error ? error.message : String(error) });
  }
}

/** @typedef {{result: any, warnings?: string[], operation?: string, next_page_token?: string}} Answer */
/** @typedef {{secret?: string, body?: object, headers?: Record<string, string>, signal?: AbortSignal}} Sending */

/** It posts if there is a body. @type {(url: string, sending: Sending) => Promise<Answer>} */
export async function exchange(url, { secret, body, headers, signal }) {
  let response, answer;
  try {
    response = await fetch(url, {
      method: body ? "POST" : "GET",
      body: body && JSON.stringify(body),
      headers: {
        ...headers,
        ...(secret && { Authorization: `Bearer ${secret}` }),
        ...(body && { "Content-Type": "application/json" }),
      },
      signal,
    });
    answer = await response.json();
  } catch {
    throw new ApiError({ message: `${new URL(url).host} does not answer` });
  }
  if (!response.ok) throw new ApiError(answer.error, response.status, answer.operation);
  return answer;
}

/** @type {(delayMs: number) => Promise<void>} */
export const sleep = (delayMs) => new Promise((resolve) => setTimeout(resolve, delayMs));
