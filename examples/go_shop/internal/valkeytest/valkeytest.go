// Package valkeytest gives each package's tests a Valkey cluster of their own.
// The nearest valkey.toml describes it, and valkey-bootstrap must be on the PATH.
package valkeytest

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
)

const configFile = "valkey.toml"

// Reset heals all faults, restores the seed data, and sets VALKEY_URL and the like for this test.
func Reset(t testing.TB) {
	t.Helper()
	c := clusterFor(t)
	for name, value := range c.env {
		t.Setenv(name, value) // this rules out t.Parallel, since a package's tests share its cluster
	}
	Run(t, "reset")
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("if this test ran alone, look at its data: valkey-bootstrap cli -c %s", c.env["VALKEY_CLUSTER_NAME"])
		}
	})
}

// Fault injects a fault until the test ends, as in Fault(t, "kill", "--key", key, "--promote").
func Fault(t testing.TB, args ...string) {
	t.Helper()
	t.Cleanup(func() { Run(t, "heal") }) // a cluster with a fault would not be reused
	Run(t, args...)
}

// Run runs a command of valkey-bootstrap on this package's cluster, and returns its stdout.
func Run(t testing.TB, args ...string) string {
	t.Helper()
	stdout, err := clusterFor(t).run(args...)
	if err != nil {
		t.Fatal(err)
	}
	return stdout
}

type cluster struct {
	mutex    sync.Mutex
	requests *json.Encoder // closing this pipe releases the cluster, also if the test is killed
	replies  *json.Decoder
	env      map[string]string
}

var startOnce = sync.OnceValues(start)

func clusterFor(t testing.TB) *cluster {
	t.Helper()
	c, err := startOnce()
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func start() (*cluster, error) {
	directory, err := findConfigDirectory()
	if err != nil {
		return nil, err
	}
	run := exec.Command("valkey-bootstrap", "run", "--quiet", "--reuse", "--config", configFile,
		"--", "valkey-bootstrap", "batch")
	run.Dir = directory
	run.Stderr = os.Stderr
	stdin, stdinErr := run.StdinPipe()
	stdout, stdoutErr := run.StdoutPipe()
	if err := errors.Join(stdinErr, stdoutErr); err != nil {
		return nil, err
	}
	if err := run.Start(); err != nil {
		return nil, err
	}
	c := &cluster{requests: json.NewEncoder(stdin), replies: json.NewDecoder(stdout)}
	assignments, err := c.run("status", "--output", "env")
	if err != nil {
		return nil, err
	}
	c.env = parseEnv(assignments)
	return c, c.trackSeedData()
}

// trackSeedData opens the seed files, so that go test discards a cached result once they change.
func (c *cluster) trackSeedData() error {
	stdout, err := c.run("reset", "--json")
	if err != nil {
		return err
	}
	var result struct{ Sources []string }
	if err := json.Unmarshal([]byte(stdout), &result); err != nil {
		return err
	}
	for _, source := range result.Sources {
		if file, err := os.Open(source); err == nil { // a source may be a server
			file.Close()
		}
	}
	return nil
}

func (c *cluster) run(args ...string) (string, error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	var reply struct {
		ExitCode       int `json:"exit_code"`
		Stdout, Stderr string
	}
	err := c.requests.Encode(args)
	if err == nil {
		err = c.replies.Decode(&reply)
	}
	if err != nil {
		return "", fmt.Errorf("valkey-bootstrap has exited (%w): see its output", err)
	}
	if reply.ExitCode != 0 {
		return "", fmt.Errorf("valkey-bootstrap %q exited with %d:\n%s", args, reply.ExitCode, reply.Stderr)
	}
	return reply.Stdout, nil
}

// parseEnv reads NAME=VALUE lines, which are quoted as for a shell.
func parseEnv(assignments string) map[string]string {
	// Each mode sets only some of these. An inherited one would name your development cluster.
	env := map[string]string{"VALKEY_CLUSTER_NODES": "", "VALKEY_REPLICAS": "", "VALKEY_SENTINELS": ""}
	for line := range strings.Lines(assignments) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		if strings.HasPrefix(value, "'") {
			value = strings.ReplaceAll(value[1:len(value)-1], `'"'"'`, "'")
		}
		env[name] = value
	}
	return env
}

// findConfigDirectory also reads the file, so that go test discards a cached result once it changes.
func findConfigDirectory() (string, error) {
	directory, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for {
		config, err := os.ReadFile(filepath.Join(directory, configFile))
		switch {
		case regexp.MustCompile(`(?m)^\s*url[-_]env\b`).Match(config):
			return "", errors.New("url_env does not reach these tests: remove it, and copy VALKEY_URL after Reset")
		case !errors.Is(err, os.ErrNotExist):
			return directory, err
		case directory == filepath.Dir(directory):
			return "", fmt.Errorf("no %s in the package's directory or above it", configFile)
		}
		directory = filepath.Dir(directory)
	}
}
