package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/await"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/control/job"
	"firn.io/firn/internal/block"
)

// Job returns `firn job` with its subcommands.
func Job(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "job", Short: "List, wait for and cancel long work, such as reverts and drains"}
	r.Flags(cmd)
	cmd.AddCommand(jobLs(r), jobWait(r), jobCancel(r))
	return cmd
}

func jobLs(r *term.Remote) *cobra.Command {
	var all bool
	cmd := &cobra.Command{Use: "ls", Short: "List running jobs, with progress and time left", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			list, err := call(cmd.Context(), r, "listing jobs", r.API().Jobs.ListJobs, &api.ListJobsRequest{})
			if err != nil {
				return err
			}
			jobs := slices.DeleteFunc(list.Jobs, func(j *api.Job) bool { return !all && j.State != api.JobRunning })
			return r.Print(listOf(jobs), func(w io.Writer) { writeJobs(w, jobs) })
		}}
	cmd.Flags().BoolVarP(&all, "all", "a", false, "also the last 100 jobs that have ended")
	return cmd
}

func writeJobs(w io.Writer, jobs []*api.Job) {
	if len(jobs) == 0 {
		fmt.Fprintln(w, "no job is running")
		return
	}
	fmt.Fprintln(w, "JOB\tKIND\tOF\tSTATE\tPROGRESS\tLEFT\tGATEWAY")
	for _, j := range jobs {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\n", jobID(j), j.Kind, await.Subject(j), j.State,
			cmp.Or(await.Progress(j), "-"), cmp.Or(await.Left(j), "-"), cmp.Or(j.Gateway, "-"))
	}
	for _, j := range jobs {
		if why := cmp.Or(j.Error, j.Waiting); why != "" {
			fmt.Fprintf(w, "\n%s: %s\n", jobID(j), why)
		}
	}
}

func jobID(j *api.Job) string {
	if _, err := block.ParseUUID(j.Id); err == nil {
		return j.Id[:8]
	}
	return j.Id
}

func printJob(r *term.Remote, j *api.Job, more string) error {
	return r.Print(JSON(j), func(w io.Writer) {
		fmt.Fprintf(w, "job %s (%s of %s) is %s%s\n", jobID(j), j.Kind, await.Subject(j), j.State, more)
	})
}

func jobWait(r *term.Remote) *cobra.Command {
	return &cobra.Command{Use: "wait JOB", Short: "Wait until a job has ended", Args: cobra.ExactArgs(1),
		Long: `Wait until a job has ended, and exit with its error if it has failed or was canceled. Ctrl-C
only ends the waiting. --timeout bounds how long no gateway may answer.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			j, err := call(cmd.Context(), r, "asking for the job", r.API().Jobs.GetJob, &api.GetJobRequest{Id: args[0]})
			if err == nil {
				j, err = r.API().FollowJob(cmd.Context(), j.Id, await.ShowJob(r))
			}
			if r.Progress(""); err != nil {
				return err
			}
			return printJob(r, j, "")
		}}
}

func jobCancel(r *term.Remote) *cobra.Command {
	return &cobra.Command{Use: "cancel JOB", Short: "Stop a job where it is", Args: cobra.ExactArgs(1),
		Long: `Stop a job where it is, as Ctrl-C does in its command. Nothing is undone, so the volume of a
revert stays locked until that is finished, undone or abandoned: see 'firn volume revert --help'.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			j, err := call(cmd.Context(), r, "canceling the job", r.API().Jobs.CancelJob,
				&api.CancelJobRequest{Id: args[0]})
			switch {
			case err != nil:
				return err
			case j.State != api.JobCanceled:
				return block.Errorf(block.Invalid, "job %s has ended already, as %s", jobID(j), j.State)
			case j.Kind == api.JobRevert:
				return printJob(r, j, "; `firn health` says how to unlock the volume")
			}
			return printJob(r, j, "")
		}}
}

// jobCommand makes cmd run a job of that kind for its argument. finish gets the job, never nil, when it has ended or
// can no longer be followed.
func jobCommand(r *term.Remote, cmd *cobra.Command, kind string,
	finish func(context.Context, *api.Job, error) error) *cobra.Command {
	noWait := cmd.Flags().Bool("no-wait", false, "return once the work has begun; 'firn job wait' follows it")
	term.FlagOnly(cmd, "no-wait")
	cmd.Long += `

The work is a job: Ctrl-C stops it, but it goes on if the command is killed or its gateway dies.
--timeout bounds each step, not the whole command.`
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		request := &api.StartJobRequest{Kind: kind, Name: args[0], Id: block.FormatUUID(block.NewUUID())}
		j, err := call(ctx, r, "starting the job", r.API().Jobs.StartJob, request)
		switch {
		case j.Err() != nil: // the request was sent twice
			err = j.Err()
		case *noWait && err == nil:
			return printJob(r, j, "")
		case errors.Is(err, block.Unsupported) && !*noWait:
			j, err = job.RunHere(ctx, kind, args[0], stepwise(r).Kinds()[kind], await.ShowJob(r))
		case err == nil && j.State == api.JobRunning || ctx.Err() != nil:
			j, err = await.Job(ctx, r.API(), r, request.Id, j)
		}
		if r.Progress(""); errors.Is(err, await.ErrTerminated) {
			return err
		}
		return finish(ctx, cmp.Or(j, &api.Job{Volume: args[0]}), err)
	}
	return cmd
}

// stepwise returns the calls with which a command takes the steps of a job itself, in a cluster that is too old.
func stepwise(r *term.Remote) job.Calls {
	c := r.API()
	return job.Calls{Revert: plainCall(c.Snapshots.RevertVolume), Flatten: plainCall(c.Snapshots.FlattenVolume),
		Offload: plainCall(c.Admin.Tier), Recall: plainCall(c.Admin.Recall), Warm: plainCall(c.Admin.WarmCache),
		Show: plainCall(c.Admin.ShowVolume)}
}

func plainCall[Q, A any](send clientMethod[Q, A]) func(context.Context, Q) (A, error) {
	return func(ctx context.Context, request Q) (A, error) { return send(ctx, request) }
}
