package appliancetest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv"

	"golang.org/x/sys/unix"
)

// Network is a virtual switch that connects hosts. Each host is a separate network namespace, so
// injected network faults affect nothing else on the machine. It requires root.
type Network struct {
	tb           testing.TB
	name         string
	hostCount    int
	dropsPackets bool
}

// NewNetwork creates a network with the given number of hosts, which are numbered from 1. The
// network is removed when the test ends.
func NewNetwork(tb testing.TB, hostCount int) *Network {
	tb.Helper()
	testenv.RequireRoot(tb)
	testenv.RequireProgram(tb, "ip")
	testenv.RequireProgram(tb, "nft")
	n := &Network{tb: tb, name: fmt.Sprintf("fb%d-%08x", os.Getpid(), rand.Uint32()), hostCount: hostCount}
	tb.Cleanup(func() {
		for _, namespace := range append([]string{n.hubNamespace()}, n.namespaces()...) {
			// Ignore the error, which occurs if the namespace was never created.
			_ = exec.Command("ip", "netns", "del", namespace).Run()
		}
	})
	n.runCommand("ip", "netns", "add", n.hubNamespace())
	n.runCommand("ip", "-n", n.hubNamespace(), "link", "add", "br0", "type", "bridge")
	n.runCommand("ip", "-n", n.hubNamespace(), "link", "set", "br0", "up")
	for i, namespace := range n.namespaces() {
		host := i + 1
		n.runCommand("ip", "netns", "add", namespace)
		n.runCommand("ip", "-n", namespace, "link", "set", "lo", "up")
		n.runCommand("ip", "-n", n.hubNamespace(), "link", "add", fmt.Sprintf("p%d", host), "type", "veth", "peer",
			"name", "eth0", "netns", namespace)
		n.runCommand("ip", "-n", n.hubNamespace(), "link", "set", fmt.Sprintf("p%d", host), "master", "br0", "up")
		n.runCommand("ip", "-n", namespace, "addr", "add", n.Address(host)+"/24", "dev", "eth0")
		n.runCommand("ip", "-n", namespace, "link", "set", "eth0", "address", macAddress(host), "up")
	}
	n.Heal()
	return n
}

func (n *Network) hubNamespace() string { return n.name + "-hub" }

// Namespace returns the name of a host's network namespace.
func (n *Network) Namespace(host int) string { return fmt.Sprintf("%s-%d", n.name, host) }

func (n *Network) namespaces() (all []string) {
	for host := range n.hostCount {
		all = append(all, n.Namespace(host+1))
	}
	return all
}

// HostAddress returns the IP address of a host, which is the same in every Network.
func HostAddress(host int) string { return fmt.Sprintf("10.77.0.%d", host) }

// Address returns the IP address of a host.
func (n *Network) Address(host int) string { return HostAddress(host) }

func macAddress(host int) string { return fmt.Sprintf("02:00:00:00:00:%02x", host) }

func (n *Network) runCommand(args ...string) {
	n.tb.Helper()
	if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
		n.tb.Fatalf("%s (this test needs root): %v: %s", strings.Join(args, " "), err, out)
	}
}

// CutLink silently drops all packets that one host sends to another. The opposite direction is not
// affected.
func (n *Network) CutLink(from, to int) { n.setARPEntry(from, to, "02:00:00:00:00:ff") }

// Heal undoes CutLink, Isolate and DropPackets.
func (n *Network) Heal() {
	n.tb.Helper()
	if n.dropsPackets {
		for _, namespace := range n.namespaces() {
			n.runCommand("ip", "netns", "exec", namespace, "/usr/sbin/nft", "delete table inet loss")
		}
		n.dropsPackets = false
	}
	for from := range n.hostCount {
		for to := range n.hostCount {
			if from != to {
				n.setARPEntry(from+1, to+1, macAddress(to+1))
			}
		}
	}
}

// setARPEntry sets a static ARP entry on one host (from) for the IP address of another (to).
func (n *Network) setARPEntry(from, to int, mac string) {
	n.tb.Helper()
	n.runCommand("ip", "-n", n.Namespace(from), "neigh", "replace", n.Address(to), "lladdr", mac, "dev", "eth0", "nud",
		"permanent")
}

// Isolate cuts a host off from all others, in both directions.
func (n *Network) Isolate(host int) {
	n.tb.Helper()
	for other := range n.hostCount {
		if other+1 != host {
			n.CutLink(host, other+1)
			n.CutLink(other+1, host)
		}
	}
}

// DropPackets randomly drops the given percentage of the packets between hosts, until Heal.
func (n *Network) DropPackets(percent int) {
	n.tb.Helper()
	for _, namespace := range n.namespaces() {
		n.runCommand("ip", "netns", "exec", namespace, "/usr/sbin/nft",
			fmt.Sprintf("add table inet loss; add counter inet loss lost; "+
				"add chain inet loss in { type filter hook input priority 0; }; "+
				"add rule inet loss in iifname eth0 numgen random mod 100 < %d counter name lost drop", percent))
	}
	n.dropsPackets = true
}

// DroppedPackets returns the number of packets that DropPackets has dropped so far.
func (n *Network) DroppedPackets() (packets int) {
	n.tb.Helper()
	for _, namespace := range n.namespaces() {
		out, err := exec.Command("ip", "netns", "exec", namespace, "/usr/sbin/nft", "list", "counter", "inet", "loss",
			"lost").Output()
		if err != nil {
			n.tb.Fatalf("count dropped packets: %v", err)
		}
		_, after, _ := strings.Cut(string(out), "packets ")
		count, _, _ := strings.Cut(after, " ")
		lost, err := strconv.Atoi(count)
		if err != nil {
			n.tb.Fatalf("count dropped packets: %v in %q", err, out)
		}
		packets += lost
	}
	return packets
}

// pingTimeout is chosen to be much longer than a round trip, even on a busy machine.
const pingTimeout = 2 * time.Second

// Ping reports whether a packet can travel from one host to the other and back.
func (n *Network) Ping(from, to int) bool {
	ctx, cancel := context.WithTimeout(context.Background(), pingTimeout)
	defer cancel()
	conn, err := dialInNamespace(ctx, n.Namespace(from), net.JoinHostPort(n.Address(to), "9"))
	if err == nil {
		conn.Close()
	}
	return err == nil || errors.Is(err, unix.ECONNREFUSED)
}

// Listen opens a TCP port on a host, for a server that runs in the test process but appears to be
// on that host.
func (n *Network) Listen(host, port int) (l net.Listener) {
	n.tb.Helper()
	err := runInNamespace(n.Namespace(host), func() (err error) {
		l, err = net.Listen("tcp", net.JoinHostPort(n.Address(host), strconv.Itoa(port)))
		return err
	})
	if err != nil {
		n.tb.Fatalf("listen on host %d: %v", host, err)
	}
	return l
}

// dialInNamespace opens a TCP connection from within a network namespace.
func dialInNamespace(ctx context.Context, namespace, address string) (conn net.Conn, err error) {
	err = runInNamespace(namespace, func() (err error) {
		conn, err = (&net.Dialer{Timeout: responseTimeout}).DialContext(ctx, "tcp", address)
		return err
	})
	return conn, err
}

// runInNamespace calls f in a network namespace. Sockets that f opens and processes that it starts
// remain in that namespace.
func runInNamespace(namespace string, f func() error) error {
	// Lock the goroutine to its thread, because a network namespace applies to a single thread. If
	// the thread cannot return to its original namespace, the thread stays locked and exits with
	// the goroutine.
	runtime.LockOSThread()
	originalNS, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer originalNS.Close()
	targetNS, err := os.Open("/var/run/netns/" + namespace)
	if err != nil {
		return err
	}
	defer targetNS.Close()
	if err := unix.Setns(int(targetNS.Fd()), unix.CLONE_NEWNET); err != nil {
		return err
	}
	runErr := f()
	if err := unix.Setns(int(originalNS.Fd()), unix.CLONE_NEWNET); err != nil {
		return err
	}
	runtime.UnlockOSThread()
	return runErr
}
