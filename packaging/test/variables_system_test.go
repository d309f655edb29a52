//go:build system

package test

import (
	"archive/zip"
	"context"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	v1 "github.com/google/go-containerregistry/pkg/v1"
)

// chrootDocker replaces `docker run` with chroot. TestContainerInstructionsWork uses real Docker.
const chrootDocker = `
docker() {
	local variables=() detach=
	until [ "$1" = localhost/forebay ]; do
		case $1 in
		--env-file) mapfile -t variables < "$2" ;;
		--detach) detach=1 ;;
		esac
		shift
	done
	shift
	local run=(env -i $IMAGE_ENV "${variables[@]}" "$(command -v chroot)"
		--userspec "$IMAGE_USER" "$IMAGE_ROOT" $ENTRYPOINT)
	if [ "$detach" ]; then
		"${run[@]}" serve > server.log 2>&1 &
		trap "kill $!; wait $!" EXIT
	else
		"${run[@]}" "$@"
	fi
}
`

// removeConfigFile precedes the example. The image names its file, and so insists on it. Without
// that variable, the node is like one outside the image, which needs no file.
const removeConfigFile = `
rm -r "$IMAGE_ROOT/etc/forebay"
docker run localhost/forebay config check 2>&1 | grep 'create that file'
IMAGE_ENV+=' FOREBAY_CONFIG='
docker run localhost/forebay config check | grep '^ok .*forebay.yaml does not exist'
`

// probeSecrets follows the example. An account names a variable as its own token, and then an
// administrator saves everything that might show a secret.
const probeSecrets = `
api() { curl -sS --fail-with-body -H "Authorization: Bearer $(cat acme.key)" --json "$@"; }
admin account set acme --providers slack,own
api '{"token":"env:ADMIN_TOKEN"}' -X PUT http://localhost:8080/v1/providers/own
api '{"channel":"http","provider":"own","to":"C1","body":"Hi"}' http://localhost:8080/v1/messages
until [ "$(admin message list | grep -cw sent)" = 2 ]; do sleep 0.2; done
curl -sSf -H "Authorization: Bearer $(cat anna.token)" http://localhost:8490/status.json
for command in 'config show' 'config reload' 'config rollback 1' 'config history' \
	'provider show slack' 'encryption status' audit-log; do
	admin $command --output json
done
admin backup - > backup.zip
`

// followVariablesExample runs the manual's example of a node that is configured only by variables,
// with the image whose files are in root.
func followVariablesExample(t *testing.T, root string, image v1.Config) {
	requirePrograms(t, "chroot", "curl", "openssl")
	authorizations := make(chan string, 100)
	slack := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		authorizations <- r.Header.Get("Authorization")
		io.WriteString(w, `{"ok":true,"ts":"1.2"}`) // see sink/channel/gateway/presets for the sources
	}))
	defer slack.Close()
	script := chrootDocker + removeConfigFile
	for _, b := range readManual(t).blocks {
		if b.page == "containers" && b.section == "Configuring a node with only variables" {
			script += b.text
		}
	}
	api, ops := freeAddress(t, "127.0.80.1"), freeAddress(t, "127.0.80.2")
	standIn := "preset: slack, url: '" + slack.URL + "', allow_cidrs: [127.0.0.0/8]"
	script = strings.NewReplacer("localhost:8080", api, "localhost:8490", ops, "=:9090", "="+ops,
		"slack: {preset: slack",
		"own: {"+standIn+", account_settings: [token]}, slack: {"+standIn,
	).Replace(script + probeSecrets)

	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-ec", script)
	cmd.Dir, cmd.SysProcAttr = t.TempDir(), &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "IMAGE_ROOT=" + root,
		"IMAGE_USER=" + image.User,
		"ENTRYPOINT=" + strings.Join(image.Entrypoint, " "),
		"IMAGE_ENV=" + strings.Join(image.Env, " ") + " FOREBAY_HTTP_LISTEN=" + api +
			" FOREBAY_DATA_DIR=/tmp/data FOREBAY_LOG_LEVEL=debug FOREBAY_HTTP_SHUTDOWN_DELAY=0s"}
	output, err := cmd.CombinedOutput()
	log, _ := os.ReadFile(cmd.Dir + "/server.log")
	if err != nil || len(authorizations) != 2 {
		t.Fatalf("error %v after %d deliveries:\n%s\n%s", err, len(authorizations), output, log)
	}
	got := map[string]bool{<-authorizations: true, <-authorizations: true}
	if !got["Bearer xoxb-your-token"] || !got["Bearer env:ADMIN_TOKEN"] {
		t.Errorf("Slack got %v, want the operator's token and the account's literal text", got)
	}

	contents := map[string][]byte{"the output": output, "the log": log}
	contents["the history"], err = os.ReadFile(root + "/tmp/data/config-history")
	must(t, "read the history", err)
	backup, err := zip.OpenReader(cmd.Dir + "/backup.zip")
	must(t, "open the backup", err)
	defer backup.Close()
	for _, f := range backup.File {
		contents["the backup's "+f.Name], err = fs.ReadFile(backup, f.Name)
		must(t, "read the backup", err)
	}
	variables, err := os.ReadFile(cmd.Dir + "/forebay.env")
	must(t, "read the variables", err)
	secrets := regexp.MustCompile(`(\w+_(?:TOKEN|KEY))=(.+)`).
		FindAllStringSubmatch(string(variables), -1)
	if len(secrets) != 3 {
		t.Fatalf("found %d secrets in the example, want 3", len(secrets))
	}
	for place, content := range contents {
		for _, secret := range secrets {
			if strings.Contains(string(content), secret[2]) {
				t.Errorf("%s contains the value of %s", place, secret[1])
			}
		}
	}
}

// freeAddress returns a free port on host, which must be an address that no other test uses.
func freeAddress(t *testing.T, host string) string {
	l, err := net.Listen("tcp", host+":0")
	must(t, "find a free port", err)
	defer l.Close()
	return l.Addr().String()
}
