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

	"forebay/appliance/testenv"

	"golang.org/x/sys/unix"
)

// Network is a switch with machines on it, each a network namespace of its own:
// what happens to their traffic happens to nothing else. It needs root.
type Network struct {
	tb    testing.TB
	name  string
	hosts int
	lossy bool
}

// NewNetwork makes a network of so many machines, numbered from 1. It is removed
// when the test ends.
func NewNetwork(tb testing.TB, hosts int) *Network {
	tb.Helper()
	testenv.RequireRoot(tb)
	testenv.RequireProgram(tb, "ip")
	testenv.RequireProgram(tb, "nft")
	n := &Network{tb: tb, name: fmt.Sprintf("fb%d-%08x", os.Getpid(), rand.Uint32()), hosts: hosts}
	tb.Cleanup(func() {
		for _, namespace := range append([]string{n.hubNamespace()}, n.namespaces()...) {
			_ = exec.Command("ip", "netns", "del", namespace).Run() // one that was never made is gone already
		}
	})
	n.run("ip", "netns", "add", n.hubNamespace())
	n.run("ip", "-n", n.hubNamespace(), "link", "add", "br0", "type", "bridge")
	n.run("ip", "-n", n.hubNamespace(), "link", "set", "br0", "up")
	for i, namespace := range n.namespaces() {
		host := i + 1
		n.run("ip", "netns", "add", namespace)
		n.run("ip", "-n", namespace, "link", "set", "lo", "up")
		n.run("ip", "-n", n.hubNamespace(), "link", "add", fmt.Sprintf("p%d", host), "type", "veth", "peer", "name", "eth0", "netns", namespace)
		n.run("ip", "-n", n.hubNamespace(), "link", "set", fmt.Sprintf("p%d", host), "master", "br0", "up")
		n.run("ip", "-n", namespace, "addr", "add", n.Address(host)+"/24", "dev", "eth0")
		n.run("ip", "-n", namespace, "link", "set", "eth0", "address", macAddress(host), "up")
	}
	n.Heal()
	return n
}

func (n *Network) hubNamespace() string { return n.name + "-hub" }

// Namespace is the name of a machine's.
func (n *Network) Namespace(host int) string { return fmt.Sprintf("%s-%d", n.name, host) }

func (n *Network) namespaces() (all []string) {
	for host := range n.hosts {
		all = append(all, n.Namespace(host+1))
	}
	return all
}

// HostAddress is a machine's in any Network.
func HostAddress(host int) string { return fmt.Sprintf("10.77.0.%d", host) }

// Address is a machine's.
func (n *Network) Address(host int) string { return HostAddress(host) }

func macAddress(host int) string { return fmt.Sprintf("02:00:00:00:00:%02x", host) }

func (n *Network) run(args ...string) {
	n.tb.Helper()
	if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
		n.tb.Fatalf("%s (this test needs root): %v: %s", strings.Join(args, " "), err, out)
	}
}

// Cut loses what one machine sends to another, and says nothing of it. The other
// way goes on.
func (n *Network) Cut(from, to int) { n.setARPEntry(from, to, "02:00:00:00:00:ff") }

// Heal undoes all cuts, and losses.
func (n *Network) Heal() {
	n.tb.Helper()
	if n.lossy {
		for _, namespace := range n.namespaces() {
			n.run("ip", "netns", "exec", namespace, "/usr/sbin/nft", "delete table inet loss")
		}
		n.lossy = false
	}
	for from := range n.hosts {
		for to := range n.hosts {
			if from != to {
				n.setARPEntry(from+1, to+1, macAddress(to+1))
			}
		}
	}
}

// setARPEntry says which hardware address a machine sends to for another's.
func (n *Network) setARPEntry(from, to int, mac string) {
	n.tb.Helper()
	n.run("ip", "-n", n.Namespace(from), "neigh", "replace", n.Address(to), "lladdr", mac, "dev", "eth0", "nud", "permanent")
}

// Isolate cuts a machine off from all others, both ways.
func (n *Network) Isolate(host int) {
	n.tb.Helper()
	for other := range n.hosts {
		if other+1 != host {
			n.Cut(host, other+1)
			n.Cut(other+1, host)
		}
	}
}

// DropPackets loses so many of a hundred packets that reach a machine from another, each by
// chance, until Heal.
func (n *Network) DropPackets(percent int) {
	n.tb.Helper()
	for _, namespace := range n.namespaces() {
		n.run("ip", "netns", "exec", namespace, "/usr/sbin/nft", fmt.Sprintf("add table inet loss; add counter inet loss lost; "+
			"add chain inet loss in { type filter hook input priority 0; }; "+
			"add rule inet loss in iifname eth0 numgen random mod 100 < %d counter name lost drop", percent))
	}
	n.lossy = true
}

// DroppedPackets is how many packets Lose has lost so far.
func (n *Network) DroppedPackets() (packets int) {
	n.tb.Helper()
	for _, namespace := range n.namespaces() {
		out, err := exec.Command("ip", "netns", "exec", namespace, "/usr/sbin/nft", "list", "counter", "inet", "loss", "lost").Output()
		if err != nil {
			n.tb.Fatalf("count lost packets: %v", err)
		}
		_, after, _ := strings.Cut(string(out), "packets ")
		count, _, _ := strings.Cut(after, " ")
		lost, err := strconv.Atoi(count)
		if err != nil {
			n.tb.Fatalf("count lost packets: %v in %q", err, out)
		}
		packets += lost
	}
	return packets
}

// pingTimeout is far beyond what a packet needs on a machine that is busy.
const pingTimeout = 2 * time.Second

// Ping reports whether a packet gets from one machine to the other and back.
func (n *Network) Ping(from, to int) bool {
	ctx, cancel := context.WithTimeout(context.Background(), pingTimeout)
	defer cancel()
	conn, err := dialInNamespace(ctx, n.Namespace(from), net.JoinHostPort(n.Address(to), "9"))
	if err == nil {
		conn.Close()
	}
	return err == nil || errors.Is(err, unix.ECONNREFUSED)
}

// Listen opens a port on a machine, for a service that is there and runs in the test.
func (n *Network) Listen(host, port int) (l net.Listener) {
	n.tb.Helper()
	err := runInNamespace(n.Namespace(host), func() (err error) {
		l, err = net.Listen("tcp", net.JoinHostPort(n.Address(host), strconv.Itoa(port)))
		return err
	})
	if err != nil {
		n.tb.Fatalf("listen on machine %d: %v", host, err)
	}
	return l
}

// dialInNamespace dials from within a namespace.
func dialInNamespace(ctx context.Context, namespace, address string) (conn net.Conn, err error) {
	err = runInNamespace(namespace, func() (err error) {
		conn, err = (&net.Dialer{Timeout: responseTimeout}).DialContext(ctx, "tcp", address)
		return err
	})
	return conn, err
}

// runInNamespace has f open a socket or start a process in a namespace, where that stays.
func runInNamespace(namespace string, f func() error) error {
	runtime.LockOSThread() // a thread that could not go back is not unlocked, and so ends with its goroutine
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
