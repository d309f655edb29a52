package fakes

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
)

// ForwardingRelay configures a real mail server that accepts every email without a login, forwards
// the email to another server, and sends a bounce if that server rejects the email.
type ForwardingRelay struct {
	LocalDomain string // the domain whose addresses are looked up in AliasesFile
	AliasesFile string // in the format of /etc/aliases; must be readable by every user
	// Loopback port of the server that receives email for all domains except LocalDomain.
	NextHopPort int
	// RecipientLimit is the number of recipients in one transaction; 0 means 1000.
	RecipientLimit int
}

// eximRelayConfig is completed by ForwardingRelay.StartExim, which replaces the names in braces.
const eximRelayConfig = eximBaseConfig + `
{macros}
domainlist local_domains = {domain}
tls_advertise_hosts =
recipients_max = {limit}
acl_smtp_rcpt = accept
begin routers
{aliases router}
next_hop:
  driver = manualroute
  route_list = * 127.0.0.1::{port}
  self = send
  transport = remote_smtp
begin transports
{pipe transport}
remote_smtp:
  driver = smtp
  hosts_avoid_tls = *
`

// StartExim starts the relay with Exim and returns its loopback port. Exim handles aliases with the
// router and the transport from Debian's default configuration. The macros argument can adjust that
// configuration. The test is skipped unless exim4 is installed and the process runs as root.
func (r ForwardingRelay) StartExim(t testing.TB, macros string) (port int) {
	t.Helper()
	testenv.RequireProgram(t, "exim4")
	readDebianConfig := func(name string) string {
		text, err := os.ReadFile("/etc/exim4/conf.d/" + name)
		if err != nil {
			t.Fatal(err)
		}
		return strings.NewReplacer("/etc/aliases", r.AliasesFile, "%", "%%").Replace(string(text))
	}
	return startExim(t, strings.NewReplacer(
		"{macros}", macros, "{domain}", r.LocalDomain, "{port}", fmt.Sprint(r.NextHopPort),
		"{limit}", fmt.Sprint(cmp.Or(r.RecipientLimit, 1000)),
		"{aliases router}", readDebianConfig("router/400_exim4-config_system_aliases"),
		"{pipe transport}", readDebianConfig("transport/30_exim4-config_address_pipe"),
	).Replace(eximRelayConfig)).Port
}

// postfixMainConfig is Postfix's main configuration. It makes Postfix run as a Unix user and group
// that every Debian system has. Postfix's own user and group may not exist, because they are not
// created if the Postfix package is only unpacked rather than installed.
const postfixMainConfig = `
compatibility_level = 3.6
mail_owner = daemon
setgid_group = mail
queue_directory = {dir}/queue
data_directory = {dir}/data
daemon_directory = {root}/usr/lib/postfix/sbin
meta_directory = {dir}
import_environment = MAIL_CONFIG LD_LIBRARY_PATH LANG=C
maillog_file = /dev/stdout
myhostname = forwarder.test
inet_protocols = ipv4
mynetworks = 127.0.0.0/8
mydestination = {domain}
relayhost = [127.0.0.1]:{next hop}
alias_maps = texthash:{dir}/aliases
smtpd_peername_lookup = no
smtpd_recipient_limit = {limit}
`

const postfixMasterConfig = `
127.0.0.1:{port} inet n - n - - smtpd
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
trace unix - - n - 0 bounce
proxymap unix - - n - - proxymap
smtp unix - - n - - smtp
scache unix - - n - 1 scache
local unix - n n - - local
postlog unix-dgram n - n - 1 postlogd
`

// StartPostfix starts the relay with Postfix and returns the relay's loopback port. The argument
// root is the directory into which packaging/scripts/unpack-postfix.sh has unpacked Postfix. The
// test is skipped if that directory does not exist. It is also skipped if the process does not run
// as the superuser.
func (r ForwardingRelay) StartPostfix(t testing.TB, root string) (port int) {
	t.Helper()
	root, err := filepath.Abs(root)
	if err != nil {
		t.Fatal(err)
	}
	master := testenv.RequireProgram(t, root+"/usr/lib/postfix/sbin/master")
	testenv.RequireRoot(t)
	dir, port := NewWorldReadableDir(t), freeport.Port(t)
	aliases, err := os.ReadFile(r.AliasesFile)
	if err != nil {
		t.Fatal(err)
	}
	fill := strings.NewReplacer("{dir}", dir, "{root}", root, "{domain}", r.LocalDomain,
		"{limit}", fmt.Sprint(cmp.Or(r.RecipientLimit, 1000)),
		"{port}", fmt.Sprint(port), "{next hop}", fmt.Sprint(r.NextHopPort)).Replace
	for name, text := range map[string]string{
		"main.cf": fill(postfixMainConfig), "master.cf": fill(postfixMasterConfig),
		// Postfix reads a "texthash" table without compiling it first. Unlike /etc/aliases, that
		// format has no colon after the alias name.
		"aliases": strings.ReplaceAll(string(aliases), ": ", " "),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	install := exec.Command("install", "-d", "-o", "daemon", "data")
	const queueDirs = "active bounce defer deferred incoming pid private public trace"
	for name := range strings.FieldsSeq(queueDirs) {
		install.Args = append(install.Args, "queue/"+name)
	}
	install.Dir = dir
	if output, err := install.CombinedOutput(); err != nil {
		t.Fatalf("create Postfix's directories: %v: %s", err, output)
	}
	cmd := exec.Command(master, "-c", dir, "-d", "-s") // stay in the foreground and log to stdout
	cmd.Env = []string{"LD_LIBRARY_PATH=" + root + "/usr/lib/postfix"}
	startMailServer(t, cmd, port)
	return port
}

// NewWorldReadableDir returns a temporary directory that every user can read. Mail servers need
// such a directory because they switch to unprivileged users, who cannot read a directory from
// t.TempDir.
func NewWorldReadableDir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "forebay-mail-")
	if err == nil {
		t.Cleanup(func() { _ = os.RemoveAll(dir) })
		err = os.Chmod(dir, 0o755)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}
