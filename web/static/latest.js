// @ts-check
// Work that later work supersedes, such as a search or a refresh. Both pages use it, so that a
// response is shown only if it belongs to what is on screen.

/** Latest runs one task at a time. Starting a task aborts the one before it. */
export class Latest {
  #controller = new AbortController();

  /** isBusy is true while the latest task is running. */
  isBusy = false;

  /** cancel aborts the latest task, for example because its dialog has been closed. */
  cancel() {
    this.#controller.abort();
    this.isBusy = false;
  }

  /**
   * run calls load, and passes its result to show or its error to showError. If the task has been
   * superseded or canceled by then, it calls neither.
   *
   * @template T
   * @param {(signal: AbortSignal) => Promise<T>} load
   * @param {(result: T) => void} show
   * @param {(error: any) => void} showError
   */
  async run(load, show, showError) {
    this.cancel();
    const { signal } = (this.#controller = new AbortController());
    this.isBusy = true;

    let finish;
    try {
      const result = await load(signal);
      finish = () => show(result);
    } catch (error) {
      finish = () => showError(error);
    }
    if (signal.aborted) return;
    this.isBusy = false;
    finish();
  }
}
