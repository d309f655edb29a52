package fakes

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
)

// Exim is a real mail server (Debian's exim4) that runs for one test. It listens on a loopback
// port, requires STARTTLS and authentication (SMTPUser, SMTPPassword), and saves accepted emails as
// files. It rejects recipients whose local part starts with "nobody", and defers the local part
// "later" until StopDeferringRecipients is called.
type Exim struct {
	Port         int
	CertFile     string // path of the server's PEM certificate
	roots        *x509.CertPool
	dir, mailDir string
}

// eximBaseConfig holds the settings of every Exim server. writeFiles fills in the placeholders.
const eximBaseConfig = `
exim_user = %[2]s
exim_group = %[3]s
spool_directory = %[1]s/spool
log_file_path = %[1]s/log/%%slog
pid_file_path = %[1]s/exim.pid
primary_hostname = relay.test
smtputf8_advertise_hosts = *
message_size_limit = 1M
log_selector = +smtp_connection
smtp_accept_queue_per_connection = 0
host_lookup =
rfc1413_query_timeout = 0s
keep_environment =
`

const eximConfig = eximBaseConfig + `
tls_advertise_hosts = *
tls_certificate = %[1]s/cert.pem
tls_privatekey = %[1]s/key.pem
auth_advertise_hosts = ${if def:tls_in_cipher{*}{}}
acl_smtp_rcpt = rcpt
begin acl
rcpt:
  deny condition = ${if match{$local_part}{^nobody}}
       message = no such user here
  defer condition = ${if and{{eq{$local_part}{later}}{!exists{%[1]s/open}}}}
       message = 450 4.2.1 the mailbox is busy
  accept authenticated = *
         encrypted = *
  deny message = log in first
begin routers
all:
  driver = accept
  transport = file
begin transports
file:
  driver = appendfile
  directory = %[1]s/mail
  user = %[2]s
  group = %[3]s
begin authenticators
plain:
  driver = plaintext
  public_name = PLAIN
  server_prompts = :
  server_condition = ${if and{{eq{$auth2}{%[4]s}}{eq{$auth3}{%[5]s}}}}
  server_set_id = $auth2
`

// StartExim starts an Exim server and stops it when the test ends. The test is skipped unless exim4
// is installed and the process runs as root.
func StartExim(t testing.TB) *Exim {
	t.Helper()
	return startExim(t, eximConfig)
}

func startExim(t testing.TB, configTemplate string) *Exim {
	t.Helper()
	binary := testenv.RequireProgram(t, "exim4")
	testenv.RequireRoot(t)
	owner, err := user.Lookup("Debian-exim")
	if err != nil {
		t.Fatal(err)
	}
	dir := NewWorldReadableDir(t)
	e := &Exim{Port: freeport.Port(t), CertFile: filepath.Join(dir, "cert.pem"), dir: dir,
		mailDir: filepath.Join(dir, "mail")}
	e.writeFiles(t, configTemplate, dir, owner)
	t.Cleanup(func() {
		if t.Failed() {
			log, _ := os.ReadFile(filepath.Join(dir, "log", "mainlog"))
			t.Logf("exim4 log:\n%s", log)
		}
	})
	cmd := exec.Command(binary, "-bdf", "-C", filepath.Join(dir, "exim.conf"),
		"-oX", "<; [127.0.0.1]:"+strconv.Itoa(e.Port))
	startMailServer(t, cmd, e.Port)
	return e
}

func (e *Exim) writeFiles(t testing.TB, configTemplate, dir string, owner *user.User) {
	t.Helper()
	certificate, key, roots := generateLoopbackCertificate(t)
	e.roots = roots
	config := fmt.Sprintf(configTemplate, dir, owner.Username, owner.Username,
		SMTPUser, SMTPPassword)
	uid, uidErr := strconv.Atoi(owner.Uid)
	gid, gidErr := strconv.Atoi(owner.Gid)
	if uidErr != nil || gidErr != nil {
		t.Fatal(uidErr, gidErr)
	}
	for name, content := range map[string][]byte{
		"": nil, "spool": nil, "log": nil, "mail": nil, "cert.pem": certificate, "key.pem": key,
	} {
		path := filepath.Join(dir, name)
		var err error
		if content == nil {
			err = os.MkdirAll(path, 0o750)
		} else {
			err = os.WriteFile(path, content, 0o640)
		}
		if err == nil {
			err = os.Chown(path, uid, gid)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	// Exim requires its configuration file to be owned by root.
	if err := os.WriteFile(filepath.Join(dir, "exim.conf"), []byte(config), 0o644); err != nil {
		t.Fatal(err)
	}
}

func generateLoopbackCertificate(t testing.TB) (certificate, key []byte, roots *x509.CertPool) {
	t.Helper()
	privateKey, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "relay.test"},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore:   time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour), IsCA: true,
		BasicConstraintsValid: true}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &privateKey.PublicKey, privateKey)
	if err != nil {
		t.Fatal(err)
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(privateKey)
	if err != nil {
		t.Fatal(err)
	}
	roots = x509.NewCertPool()
	certificate = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	roots.AppendCertsFromPEM(certificate)
	return certificate, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), roots
}

// startMailServer starts cmd and waits until it listens on the given loopback port. The server and
// its child processes are killed when the test ends.
func startMailServer(t testing.TB, cmd *exec.Cmd, port int) {
	t.Helper()
	var output bytes.Buffer
	cmd.Stdout, cmd.Stderr = &output, &output
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	exited, err := testenv.StartServer(cmd, syscall.SIGKILL)
	if err != nil {
		t.Fatalf("start %s: %v", cmd.Path, err)
	}
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
		<-exited
		if t.Failed() {
			t.Logf("output of %s:\n%s", cmd.Path, output.String())
		}
	})
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); <-ticker.C {
		if conn, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", port)); err == nil {
			_ = conn.Close()
			return
		}
	}
	t.Fatalf("timed out waiting for %s to listen", cmd.Path)
}

// ClientTLSConfig returns a TLS configuration that trusts the server's certificate.
func (e *Exim) ClientTLSConfig() *tls.Config {
	return &tls.Config{RootCAs: e.roots, MinVersion: tls.VersionTLS12}
}

// StopDeferringRecipients makes the server stop deferring email to addresses of the form
// later@domain, and accept that email instead.
func (e *Exim) StopDeferringRecipients(t testing.TB) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(e.dir, "open"), nil, 0o644); err != nil {
		t.Fatal(err)
	}
}

// ConnectionCount returns the number of SMTP connection entries in the server's log.
func (e *Exim) ConnectionCount(t testing.TB) int {
	t.Helper()
	log, err := os.ReadFile(filepath.Join(e.dir, "log", "mainlog"))
	if err != nil {
		t.Fatal(err)
	}
	return bytes.Count(log, []byte("SMTP connection from [127.0.0.1]"))
}

// WaitForEmails waits until the server has delivered at least n emails, and returns their raw
// contents.
func (e *Exim) WaitForEmails(t testing.TB, n int) (texts []string) {
	t.Helper()
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	var names []string
	for deadline := time.Now().Add(time.Minute); len(names) < n; <-ticker.C {
		if time.Now().After(deadline) {
			t.Fatalf("timed out with %d of %d emails delivered", len(names), n)
		}
		var err error
		// Exim renames an email's file once the file is completely written. Only such finished
		// files have names that start with "q".
		if names, err = filepath.Glob(filepath.Join(e.mailDir, "q*")); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range names {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		texts = append(texts, string(text))
	}
	return texts
}
