// Polls one JSON endpoint of `overlay web`.

/**
 * @typedef {object} Options
 * @property {(isLive: boolean) => string | undefined} query Returns the query string, or `undefined` while no view needs the endpoint. `isLive` is whether the previous request succeeded.
 * @property {(response: never, query: string) => void} onResponse
 * @property {() => void} onUpdate Called after each response or error.
 * @property {() => number} intervalMs
 * @property {number} [idleFactor] Makes each pause at least this many times as long as the request took.
 */

const RETRY_INTERVAL_MS = 1000;
const EXITED = "overlay web is no longer running. Start it again and open the address that it prints.";

export class Poller {
  /** The error of the last request, or an empty string. */
  error = "";
  #name;
  #options;
  #isLive = false;
  /** @type {string | undefined} */
  #lastQuery;
  #wake = () => {};

  /**
   * @param {string} name
   * @param {Options} options
   */
  constructor(name, options) {
    this.#name = name;
    this.#options = options;
  }

  /** Polls forever. Polling pauses while the browser tab is hidden, so that the hosts stop counting flows. */
  async run() {
    for (;;) {
      const query = this.#lastQuery = this.#options.query(this.#isLive);
      const isActive = query !== undefined && !document.hidden;
      if (query === undefined) this.error = "";
      const pauseMs = isActive ? await this.#request(query) : RETRY_INTERVAL_MS;
      const isOutdated = query !== this.#options.query(this.#isLive);
      this.#isLive = isActive && !this.error;
      await new Promise((resolve) => {
        this.#wake = () => resolve(undefined);
        setTimeout(resolve, isOutdated ? 0 : pauseMs);
      });
    }
  }

  /** Ends the current pause if the query has changed since the last request. */
  followQuery() {
    if (this.#options.query(this.#isLive) !== this.#lastQuery) this.#wake();
  }

  /**
   * Sends one request, and returns the length of the pause that should follow it, in milliseconds.
   * @param {string} query
   */
  async #request(query) {
    const { onResponse, onUpdate, intervalMs, idleFactor = 0 } = this.#options;
    const started = performance.now();
    const response = await fetch(this.#name + query).catch(() => undefined);
    const arrived = performance.now();
    const text = await response?.text().catch(() => undefined);
    this.error = text === undefined || response?.status === 403 ? EXITED : response?.ok ? "" : text;
    try {
      if (text && !this.error) onResponse(/** @type {never} */ (JSON.parse(text)), query);
      onUpdate();
    } catch (error) {
      reportError(error);
      this.error = `Cannot display the agent's response: ${error}`;
      try {
        onUpdate();
      } catch {
        // The update shows the error before it fails again in the same way.
      }
    }
    const now = performance.now();
    if (this.error) return RETRY_INTERVAL_MS;
    return Math.max(intervalMs() - (now - started), 2 * (now - arrived), idleFactor * (now - started));
  }
}
