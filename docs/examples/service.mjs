// An HTTP service that registers itself with gogate. It needs Node.js 18 or newer, and no packages.
//
// docs/guides/self-registration.md lists its environment variables. To use it in your own program, copy the class `Registration`.

import { once } from "node:events";
import http from "node:http";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";

const TTL = "10s";
const HEARTBEAT_MS = 3000;
const RETRY_MS = 1000;
const TIMEOUT_MS = 2000;

/** Keeps one instance registered, from `start` until `stop`. */
class Registration {
  #nodes = (process.env.GOGATE_ADMIN ?? "http://127.0.0.1:7070").split(",");
  #headers = { "Content-Type": "application/json" };
  #stopping = new AbortController();
  #instance;
  #path;
  #running;
  // The epoch identifies this registration, so that this process cannot renew or remove a successor with the same id.
  #epoch;

  constructor(name, address, id = `${name}-${address}`) {
    this.#instance = { id, name, address, ttl: TTL };
    this.#path = `/v1/services/${encodeURIComponent(id)}`;
    if (process.env.GOGATE_TOKEN) this.#headers.Authorization = `Bearer ${process.env.GOGATE_TOKEN}`;
  }

  start() {
    this.#running = this.#run();
  }

  /** Stops the heartbeats and deregisters. If no node responds, the instance expires after its TTL. */
  async stop() {
    this.#stopping.abort();
    await this.#running;
    if (this.#epoch === undefined) return;
    try {
      await this.#call("DELETE", `${this.#path}?epoch=${this.#epoch}`);
    } catch (error) {
      console.error(`${this.#instance.id}: deregistration failed: ${error.message}`);
    }
  }

  async #run() {
    const { signal } = this.#stopping;
    while (!signal.aborted) {
      let pause = HEARTBEAT_MS;
      try {
        await this.#renew();
      } catch (error) {
        console.error(`${this.#instance.id}: registration failed: ${error.message}`);
        pause = RETRY_MS;
      }
      await sleep(pause, undefined, { signal }).catch(() => {});
    }
  }

  /** Sends a heartbeat, and registers the instance if the cluster does not have it. */
  async #renew() {
    if (this.#epoch !== undefined) {
      const { status, body } = await this.#call("PUT", `${this.#path}/heartbeat?epoch=${this.#epoch}`);
      // 409 means that another process has taken over the id. Registering again would displace that process.
      if (status === 200 || status === 409) return;
      if (status !== 404) throw new Error(`${status} ${body.detail}`);
      this.#epoch = undefined;
    }
    const { status, body } = await this.#call("POST", "/v1/services", JSON.stringify(this.#instance));
    if (status !== 200 && status !== 201) throw new Error(`${status} ${body.detail}`);
    this.#epoch = body.epoch;
    if (body.warning) console.error(`${this.#instance.id}: ${body.warning}`);
  }

  /** Returns the first response with a status below 500. A node that fails moves to the end of the list. */
  async #call(method, path, body) {
    let failure;
    for (const node of [...this.#nodes]) {
      try {
        const signal = AbortSignal.timeout(TIMEOUT_MS);
        const response = await fetch(new URL(path, node), { method, body, headers: this.#headers, signal });
        const text = await response.text();
        if (response.status < 500) return { status: response.status, body: JSON.parse(text || "{}") };
        failure = `${node}: status ${response.status}`;
      } catch (error) {
        failure = `${node}: ${(error.cause ?? error).message}`;
      }
      this.#nodes.push(this.#nodes.shift());
    }
    throw new Error(`no node accepts the call; ${failure}`);
  }
}

const stopping = Promise.race([once(process, "SIGTERM"), once(process, "SIGINT")]);

const { SERVICE_NAME = "api", SERVICE_HOST = "127.0.0.1", SERVICE_PORT = "9000", SERVICE_ID } = process.env;
const server = http.createServer((_request, response) => response.end("hello from Node.js\n"));
await once(server.listen(Number(SERVICE_PORT), SERVICE_HOST), "listening");
const registration = new Registration(SERVICE_NAME, `${SERVICE_HOST}:${SERVICE_PORT}`, SERVICE_ID);
registration.start();

await stopping;
await registration.stop();
await sleep(500); // Requests that the nodes have already routed may still arrive.
server.close(); // The process exits when the running requests have finished.
