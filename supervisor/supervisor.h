/* Shared declarations of the supervisor, which runs and monitors steps in a container or on the host. See main.c. */

#ifndef SUPERVISOR_H
#define SUPERVISOR_H

#include "kernel.h"

#define HOME "/.pistage"        /* in a container: holds this program and each command's output files */
#define READY HOME "/ready"     /* exists once the container's directories have been created */
#define MAIN HOME "/main"       /* holds the key of the command that shares its output pipes with process 1 */
#define POD "/.pistage-pod"     /* shared by a pod's containers: holds the lease and why the pod ended */
#define EMPTY HOME "/empty"     /* exists once the pod has ended and no command runs in this container */
#define AGAIN HOME "/again"     /* exists if this container exited and was restarted */
#define BEFORE_MAX 2            /* number of helper processes that older agents ran with each command */
#define SCRIPT_FD 9             /* the descriptor from which a command's shell reads its script */
#define FILTER_POLL_MS 20       /* the interval between calls of `may_print_more` */

/* text.c */
size_t length_of(const char *text);
int is_same(const char *text, const char *other);
int begins_with(const char *text, const char *part);
char *find(const char *text, const char *part);
int is_named(const char *variable, char **among, size_t count);
char *digits_of(unsigned value, char text[12]);
unsigned long long next_number(const char **text);
unsigned long long number_in(const char *text);
size_t read_text(const char *path, char *text, size_t size);
int write_all(int fd, const char *bytes, size_t count);     /* returns 0 or the negated error number */
void close_once(int *fd);
void read_or_leave(char *bytes, size_t count);              /* exits with 0 at the end of standard input */
const char *error_text(int error);

/* Concatenate strings into a character array, truncating if necessary (JOIN), or write them to a file (SAY). */
#define JOIN(text, ...) join(text, sizeof text, (const char *const[]){__VA_ARGS__, nullptr})
#define SAY(fd, ...) say(fd, (const char *const[]){__VA_ARGS__, nullptr})
size_t join(char *text, size_t size, const char *const words[]);
void say(int fd, const char *const words[]);

/* processes.c: process trees, as read from /proc. */
struct tree {
    pid_t root;                 /* the tree consists of this process's descendants */
    int depth;                  /* levels from the root down to the command, following first children */
    pid_t spared[BEFORE_MAX];   /* children of the root that do not belong to the command */
};
int is_alive(pid_t pid);
long kills_for_memory(void);
int may_print_more(unsigned ended_at);
void stop_tree(const struct tree *tree);
void kill_tree(const struct tree *tree);

/* command.c: starting a command in a child process. */
int turn_into(char **words);
pid_t start(char **words, const char *directory, const char *input, int output, int errors, int failure);
int code_of(int status);

/* usage.c: the CPU time and memory that a command uses. */
void begin_usage(void);
int watch_usage(void);
int is_measured(void);
const char *usage_text(void);

/* container.c */
int is_ready(void);
int has_found(const char *name, unsigned *user, unsigned *group);
int has_made(const char *directory);
void make_directories(int count, char **words);
pid_t wrapper_of(const char *key);
int open_spool(const char *key, const char *name);
const char *become_user(const char *name);

/* frames.c: responses to the agent. */
#define ANSWER_BYTES_MAX 65536
extern int is_kept;             /* whether the standard streams belong to the socket of `keep` or to a channel */
char *answer_payload(void);     /* the buffer of ANSWER_BYTES_MAX bytes that `send_answer` sends from */
void send_answer(char kind, size_t length);                 /* exits with 0 if the agent has disconnected */
/* Send at most ANSWER_BYTES_MAX bytes to the agent, wrapped in a frame if `is_kept` is set. */
void tell_agent(int stream, const char *bytes, size_t count);
void tell_begun(void);

/* run.c */
int run_kept(char **words);
int run_detached(char **words);

/* pod.c */
const char *end_of_pod(void);
void end_pod(const char *why);
int has_lease(void);
void extend_lease(unsigned until);

/* unpack.c: each function returns 0 or the negated error number. */
int choose_owner(const char *name);
int pin_parent(const char **path);
int put_directory(const char *path);
int put_link(const char *path, const char *target);
int put_file(const char *path);         /* returns a descriptor instead of 0 */
int remove_all(int directory, const char *name, int depth);

/* subcommands */
int init(int count, char **words);
int run(int count, char **words);
int oom(int count, char **words);
int drain(int count, char **words);
int tell(int count, char **words);
int guard(int count, char **words);
int list(int count, char **words);
int contents(int count, char **words);
int who(int count, char **words);
int keep(int count, char **words);
int launch(int count, char **words);
int hold(int count, char **words);
int attend(int count, char **words);
int obey(int count, char **words);
int shell(int count, char **words);
int forward(int count, char **words);
int feed(int count, char **words);
int tunnel(int count, char **words);
int channel(int count, char **words);
int respond(int count, char **words);
int clear(int count, char **words);
int seed(int count, char **words);

#endif
