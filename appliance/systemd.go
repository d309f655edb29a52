package appliance

import (
	"context"
	"fmt"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"forebay/sink/retry"
)

// notifyReady notifies systemd once the node is ready, and then runs the systemd watchdog. Until
// the node is ready, notifyReady keeps extending systemd's startup timeout. Becoming ready can take
// hours if most nodes are down, because no leader can be elected until enough of them return.
func (a *Appliance) notifyReady(ctx context.Context) error {
	for {
		waitCtx, cancel := context.WithTimeout(ctx, time.Minute)
		err := a.cluster.WaitReady(waitCtx)
		timedOut := waitCtx.Err() != nil
		cancel()
		if err == nil {
			break
		}
		if ctx.Err() != nil {
			return nil
		}
		if !timedOut {
			return err
		}
		sdNotify(systemdExtendTimeoutMessage(2 * time.Minute))
	}

	// Do not report readiness until the public API is serving. If the WAL is new, the API starts
	// only after DataDir.InitSequence has chosen the WAL's first sequence number.
	for !a.listeners.isServingAPI.Load() && !a.lifecycle.draining.Load() {
		if retry.Sleep(ctx, 10*time.Millisecond) != nil {
			return nil
		}
	}
	if a.lifecycle.draining.Load() {
		return nil
	}

	a.logger.Info("ready", "version", a.options.Version, "node", a.cfg.NodeID, "api", a.Addr().String(), "data_dir",
		a.cfg.DataDir,
		"waiting", a.wal.QueuedCount(), "started_in", time.Since(a.startedAt).Round(time.Millisecond).String())
	sdNotify(daemon.SdNotifyReady)
	if a.options.OnReady != nil {
		if err := a.options.OnReady(ctx); err != nil && ctx.Err() == nil {
			return err
		}
	}

	return a.runSystemdWatchdog(ctx)
}

// watchdogPingsPerInterval is how many times the node pings systemd's watchdog in each watchdog
// interval. A failed self-check skips a ping. With several pings per interval, one skipped ping
// does not make systemd kill the process.
const watchdogPingsPerInterval = 3

// runSystemdWatchdog pings the systemd watchdog as long as the WAL's self-check succeeds.
func (a *Appliance) runSystemdWatchdog(ctx context.Context) error {
	interval, err := daemon.SdWatchdogEnabled(false)
	if err != nil {
		return fmt.Errorf("read watchdog interval: %w", err)
	}
	if interval == 0 {
		return nil
	}
	tick := time.NewTicker(interval / watchdogPingsPerInterval)
	defer tick.Stop()
	for {
		checkCtx, cancel := context.WithTimeout(ctx, interval/2)
		err := a.wal.CheckWriterAlive(checkCtx)
		cancel()
		if err == nil {
			sdNotify(daemon.SdNotifyWatchdog)
		} else if ctx.Err() == nil {
			a.logger.Error("WAL self-check failed; if this continues, the service manager will "+
				"kill the process", "err", err)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// systemdExtendTimeoutMessage returns the sd_notify(3) message that asks the service manager for
// more time to start or stop.
func systemdExtendTimeoutMessage(t time.Duration) string {
	return fmt.Sprintf("EXTEND_TIMEOUT_USEC=%d", t.Microseconds())
}

func sdNotify(state string) { _, _ = daemon.SdNotify(false, state) }
