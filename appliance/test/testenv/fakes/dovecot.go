package fakes

import (
	"crypto/tls"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
)

// dovecotConfig has the syntax of Dovecot 2.3.
const dovecotConfig = `
base_dir = %[1]s/run
state_dir = %[1]s/state
log_path = /dev/stderr
protocols = imap
listen = 127.0.0.1
ssl_cert = <%[1]s/cert.pem
ssl_key = <%[1]s/key.pem
mail_location = maildir:%[1]s/home/mail
passdb {
  driver = passwd-file
  args = %[1]s/passwd
}
userdb {
  driver = static
  args = uid=nobody gid=nogroup home=%[1]s/home
}
service imap-login {
  inet_listener imap {
    port = 0
  }
  inet_listener imaps {
    port = %[2]d
  }
}
`

// StartDovecot starts a real IMAP server (Debian's dovecot-imapd) with the mailbox of
// SMTPUser. It returns the server's loopback address, and a TLS configuration that trusts
// it. The test is skipped unless dovecot is installed and the process runs as root.
func StartDovecot(t testing.TB) (address string, _ *tls.Config) {
	t.Helper()
	binary := testenv.RequireProgram(t, "dovecot")
	testenv.RequireRoot(t)

	dir, port := NewWorldReadableDir(t), freeport.Port(t)
	certificate, key, roots := generateLoopbackCertificate(t)
	for name, content := range map[string][]byte{
		"cert.pem": certificate, "key.pem": key,
		"conf":   fmt.Appendf(nil, dovecotConfig, dir, port),
		"passwd": fmt.Appendf(nil, "%s:{PLAIN}%s\n", SMTPUser, SMTPPassword),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Chmod(dir, 0o777); err != nil { // the mailbox's user creates its home
		t.Fatal(err)
	}

	startMailServer(t, exec.Command(binary, "-F", "-c", filepath.Join(dir, "conf")), port)
	return fmt.Sprint("127.0.0.1:", port), &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}
}
