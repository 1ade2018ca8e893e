package process

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"testing"
)

// The S3 servers of the tests are installed as programs. They are not in Firn's go.mod, so that
// users who build firn do not need their dependencies.
const (
	s3Module     = "github.com/versity/versitygw/cmd/versitygw"
	s3Version    = "v1.8.0"
	minioModule  = "github.com/minio/minio"
	minioVersion = "v0.0.0-20260212201848-7aac2a2c5b7c"
	// The keys of all servers that S3 starts.
	s3Access, s3Secret = "firn-test", "firn-test-secret"
)

// InstallS3 returns the path of the S3 server. If this machine does not have it yet, InstallS3
// builds it, which takes minutes. Concurrent callers wait for the build.
func InstallS3() (string, error) { return install(s3Module, s3Version) }

// InstallMinIO is like InstallS3, for the second server that long variants use.
func InstallMinIO() (string, error) { return install(minioModule, minioVersion) }

func install(module, version string) (string, error) {
	name := path.Base(module)
	return built(name+"-"+version, name, func(dir string) error {
		build := Online("go", "install", module+"@"+version)
		build.Dir, build.Env = dir, append(os.Environ(), "GOBIN="+dir)
		if out, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("go install %s@%s: %w\n%s", module, version, err, out)
		}
		return nil
	})
}

// S3Server is a running S3 server. Its buckets are folders in Dir.
type S3Server struct {
	*Process
	Addr, Dir string
}

// S3Command returns the command that serves S3 at addr, with its data in dir. The file system of
// dir must support extended attributes. S3Command also sets AWS_* environment variables to the
// server's keys, for this process and the programs that it starts. All servers have the same keys.
func S3Command(addr, dir string) ([]string, error) {
	program, err := InstallS3()
	if err != nil {
		return nil, err
	}
	os.Setenv("AWS_ACCESS_KEY_ID", s3Access)
	os.Setenv("AWS_SECRET_ACCESS_KEY", s3Secret)
	return []string{program, "--access", s3Access, "--secret", s3Secret, "--port", addr, "--health", "/health",
		"posix", dir}, nil
}

// S3 starts the server of S3Command and waits until it is ready.
func S3(t testing.TB, dir string) *S3Server {
	t.Helper()
	s := &S3Server{Addr: Addr(t), Dir: dir}
	command, err := S3Command(s.Addr, dir)
	if err != nil {
		t.Fatal(err)
	}
	s.Process = Launch(t, command[0], command[1:]...)
	s.await("/health")
	return s
}

// await waits until the server answers.
func (s *S3Server) await(path string) {
	s.t.Helper()
	Until(s.t, "the S3 server", func() bool {
		r, err := http.Get("http://" + s.Addr + path)
		if err != nil {
			return false
		}
		r.Body.Close()
		return r.StatusCode == http.StatusOK
	})
}

// MinIO is like S3, with MinIO as the server.
func MinIO(t testing.TB, dir string) *S3Server {
	t.Helper()
	program, err := InstallMinIO()
	if err != nil {
		t.Fatal(err)
	}
	for name, value := range map[string]string{"AWS_ACCESS_KEY_ID": s3Access, "AWS_SECRET_ACCESS_KEY": s3Secret,
		"MINIO_ROOT_USER": s3Access, "MINIO_ROOT_PASSWORD": s3Secret, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"} {
		os.Setenv(name, value)
	}
	s := &S3Server{Addr: Addr(t), Dir: dir}
	s.Process = Launch(t, program, "server", "--quiet", "--address", s.Addr, dir)
	s.await("/minio/health/ready")
	return s
}

// URL creates a bucket if it does not exist, and returns its URL for --tier. addr is the address of
// the server, or of a proxy in front of it.
func (s *S3Server) URL(bucket, addr string) string {
	s.t.Helper()
	address, err := S3URL(s.Dir, bucket, addr)
	if err != nil {
		s.t.Fatal(err)
	}
	return address
}

// S3URL creates a bucket for the server with its data in dir, if the bucket does not exist, and
// returns its URL for --tier.
func S3URL(dir, bucket, addr string) (string, error) {
	return "s3://" + bucket + "/firn?endpoint=" + url.QueryEscape("http://"+addr),
		os.MkdirAll(filepath.Join(dir, bucket), 0o755)
}
