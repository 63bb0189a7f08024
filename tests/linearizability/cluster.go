package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	coordinatorCount = 3
	port             = "7420"
	// How long a healthy cluster may take for anything.
	patience = time.Minute
)

// A cluster has three coordinators and a worker. Each coordinator is in a network namespace of its
// own. This process's namespace routes between them, so clients reach both sides of a partition.
type cluster struct {
	dagmar, directory string
	coordinators      []*coordinator
	worker            *process
}

type coordinator struct {
	name, ip string
	api      api
	process  *process
}

func (c *coordinator) address() string { return c.ip + ":" + port }

type process struct {
	*os.Process
	exited chan struct{}
}

func (p *process) hasExited() bool {
	select {
	case <-p.exited:
		return true
	default:
		return false
	}
}

func (p *process) kill() {
	// It may have exited by itself.
	_ = p.Kill()
	<-p.exited
}

func startCluster(dagmar, directory string) (*cluster, error) {
	c := &cluster{dagmar: dagmar, directory: directory}
	for i := 1; i <= coordinatorCount; i++ {
		c.coordinators = append(c.coordinators,
			&coordinator{name: fmt.Sprintf("c%d", i), ip: fmt.Sprintf("10.78.%d.2", i)})
	}
	for _, step := range []func() error{c.createNetwork, c.createAuthority, c.startCoordinators, c.connect, c.startWorker} {
		if err := step(); err != nil {
			c.stop()
			return nil, err
		}
	}
	return c, nil
}

func (c *cluster) createNetwork() error {
	script := "ip link set lo up; echo 1 > /proc/sys/net/ipv4/ip_forward\n"
	for _, member := range c.coordinators {
		router := strings.TrimSuffix(member.ip, "2") + "1"
		script += strings.NewReplacer("NAME", member.name, "OWN", member.ip, "ROUTER", router).Replace(`
			ip netns add NAME
			ip link add NAME type veth peer eth0 netns NAME
			ip address add ROUTER/24 dev NAME
			ip link set NAME up
			ip -n NAME address add OWN/24 dev eth0
			ip -n NAME link set lo up
			ip -n NAME link set eth0 up
			ip -n NAME route add default via ROUTER
		`)
	}
	_, err := c.execute("sh", "-ec", script)
	return err
}

func (c *cluster) createAuthority() error {
	first := c.coordinators[0].name
	if _, err := c.execute(c.dagmar, "coordinator", "init", "--data", first); err != nil {
		return err
	}
	for _, member := range c.coordinators[1:] {
		script := fmt.Sprintf("mkdir -m 700 %[1]s; cp %[2]s/authority.* %[1]s", member.name, first)
		if _, err := c.execute("sh", "-ec", script); err != nil {
			return err
		}
	}
	return os.Mkdir(filepath.Join(c.directory, "store"), 0o700)
}

// startCoordinators starts those that are not running.
func (c *cluster) startCoordinators() (err error) {
	for _, member := range c.coordinators {
		if member.process != nil {
			continue
		}
		member.process, err = c.spawn(member.name, "ip", "netns", "exec", member.name,
			c.dagmar, "coordinator", "--data", member.name, "--listen", member.address(),
			"--members", c.addresses(), "--store", "file://"+filepath.Join(c.directory, "store"),
			"--elect-after", "500ms")
		if err != nil {
			return err
		}
	}
	return nil
}

func (c *cluster) addresses() string {
	var addresses []string
	for _, member := range c.coordinators {
		addresses = append(addresses, member.address())
	}
	return strings.Join(addresses, ",")
}

func (c *cluster) createToken(arguments ...string) (token string, err error) {
	first := c.coordinators[0].name
	command := []string{"ip", "netns", "exec", first, c.dagmar, "token", "create", "--reuse", "--quiet", "--token-file", first + "/token"}
	err = eventually("the cluster issues a token", func() (err error) {
		token, err = c.execute(append(command, arguments...)...)
		return err
	})
	return token, err
}

func (c *cluster) connect() error {
	token, err := c.createToken("admin", "--for", "checker")
	if err != nil {
		return err
	}
	authority, err := os.ReadFile(filepath.Join(c.directory, c.coordinators[0].name, "authority.pem"))
	if err != nil {
		return err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "coordinator.dagmar"}
	config.RootCAs.AppendCertsFromPEM(authority)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: true}}
	for _, member := range c.coordinators {
		member.api = api{client: client, url: "https://" + member.address(), token: token}
	}
	return nil
}

func (c *cluster) startWorker() error {
	token, err := c.createToken("worker")
	if err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(c.directory, "join"), []byte(token), 0o600); err != nil {
		return err
	}
	c.worker, err = c.spawn("worker", c.dagmar, "worker", "--data", "worker", "--join", c.addresses(),
		"--token-file", "join", "--task-user", "0")
	return err
}

// checkProcesses fails if a process has exited without being killed.
func (c *cluster) checkProcesses() error {
	for _, member := range c.coordinators {
		if member.process != nil && member.process.hasExited() {
			return fmt.Errorf("%s has exited; see %[1]s.log", member.name)
		}
	}
	if c.worker.hasExited() {
		return errors.New("the worker has exited; see worker.log")
	}
	return nil
}

func (c *cluster) stop() {
	for _, member := range c.coordinators {
		member.kill()
	}
	if c.worker != nil {
		c.worker.kill()
	}
}

func (c *coordinator) kill() {
	if c.process != nil {
		c.process.kill()
		c.process = nil
	}
}

type member struct {
	ReplicaID   uint64
	PeerAddress string
	IsLeader    bool
}

// self returns what a coordinator says about itself.
func (c *coordinator) self() (member, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	response, err := call[struct{ Members []member }](ctx, c.api, "ClusterService/ListMembers", message{})
	if err != nil {
		return member{}, err
	}
	members := response[0].Members
	i := slices.IndexFunc(members, func(m member) bool { return m.PeerAddress == c.address() })
	if i < 0 {
		return member{}, fmt.Errorf("%s is not among its members %v", c.name, members)
	}
	return members[i], nil
}

// leader waits until all coordinators respond, and one of them leads.
func (c *cluster) leader() (leader *coordinator, err error) {
	err = eventually("the cluster recovers", func() error {
		leader = nil
		for _, member := range c.coordinators {
			self, err := member.self()
			if err != nil {
				return err
			}
			if self.IsLeader {
				leader = member
			}
		}
		if leader == nil {
			return errors.New("no leader")
		}
		return nil
	})
	return leader, err
}

func (c *cluster) transferTo(target *coordinator) error {
	self, err := target.self()
	if err != nil || self.IsLeader {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_, err = call[struct{}](ctx, target.api, "ClusterService/TransferLeadership", message{"replicaId": self.ReplicaID})
	return err
}

func (c *cluster) command(arguments []string) *exec.Cmd {
	command := exec.Command(arguments[0], arguments[1:]...)
	command.Dir = c.directory
	command.Env = []string{
		"PATH=" + os.Getenv("PATH"), "HOME=" + c.directory, "XDG_RUNTIME_DIR=" + c.directory,
	}
	if filter := os.Getenv("DAGMAR_LOG"); filter != "" {
		command.Env = append(command.Env, "DAGMAR_LOG="+filter)
	}
	return command
}

// execute runs a command to its end, and returns its output.
func (c *cluster) execute(arguments ...string) (string, error) {
	var stderr strings.Builder
	command := c.command(arguments)
	command.Stderr = &stderr
	stdout, err := command.Output()
	if err != nil {
		return "", fmt.Errorf("%v: %w: %s", arguments, err, &stderr)
	}
	return strings.TrimSpace(string(stdout)), nil
}

// spawn starts a daemon, which appends to NAME.log.
func (c *cluster) spawn(name string, arguments ...string) (*process, error) {
	log, err := os.OpenFile(filepath.Join(c.directory, name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	command := c.command(arguments)
	command.Stdout, command.Stderr = log, log
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := command.Start(); err != nil {
		return nil, err
	}
	started := &process{Process: command.Process, exited: make(chan struct{})}
	go func() {
		// Any exit that was not asked for is an error, whatever its status.
		_ = command.Wait()
		close(started.exited)
	}()
	return started, nil
}

// eventually repeats an attempt until it succeeds.
func eventually(condition string, attempt func() error) error {
	for deadline := now() + patience; ; time.Sleep(100 * time.Millisecond) {
		err := attempt()
		if err == nil {
			return nil
		}
		if now() > deadline {
			return fmt.Errorf("timed out waiting until %s: %w", condition, err)
		}
	}
}
