/* Supervisor: what Pistage has beside a step, in its container or on the machine. See main.c. */

#ifndef SUPERVISOR_H
#define SUPERVISOR_H

#include "kernel.h"

#define HOME "/.pistage"        /* in a container: this program, and what each command prints */
#define READY HOME "/ready"     /* there once the container's directories are made */
#define POD "/.pistage-pod"     /* what the containers of a pod share: its lease, and why it is over */
#define EMPTY HOME "/empty"     /* there once the pod is over, and none of this container's commands runs */
#define AGAIN HOME "/again"     /* there if this container has ended, and was started again */
#define BEFORE_MAX 2            /* helpers that older agents had beside a command */

/* text.c */
size_t length_of(const char *text);
int is_same(const char *text, const char *other);
int begins_with(const char *text, const char *part);
char *find(const char *text, const char *part);
char *digits_of(unsigned value, char text[12]);
unsigned long long next_number(const char **text);
unsigned long long number_in(const char *text);
size_t read_text(const char *path, char *text, size_t size);
int write_all(int fd, const char *bytes, size_t count);     /* 0, or the error, negated */
const char *error_text(int error);

/* Words one after the other: in an array of characters, as far as there is room, or to a file. */
#define JOIN(text, ...) join(text, sizeof text, (const char *const[]){__VA_ARGS__, NULL})
#define SAY(fd, ...) say(fd, (const char *const[]){__VA_ARGS__, NULL})
size_t join(char *text, size_t size, const char *const words[]);
void say(int fd, const char *const words[]);

/* processes.c: trees of processes, as /proc has them. */
struct tree {
    pid_t root;                 /* whose descendants are meant */
    int depth;                  /* how far below it the command stands, by first children */
    pid_t spared[BEFORE_MAX];   /* children of the root that are none of the command's */
};
void stop_tree(const struct tree *tree);
void kill_tree(const struct tree *tree);

/* command.c: a child that becomes the command. */
int turn_into(char **words);
pid_t start(char **words, const char *directory, const char *input, int output, int errors, int failure);
int code_of(int status);

/* usage.c: what a command has used. */
void begin_usage(void);
int watch_usage(void);
int is_measured(void);
const char *usage_text(void);

/* container.c */
int is_ready(void);
int has_made(const char *directory);
void make_directories(int count, char **words);
pid_t wrapper_of(const char *key);
const char *become_user(const char *name);

/* keep.c */
extern int is_kept;             /* whether the standard streams are one connection to the socket of `keep` */

/* attend.c */
void tell_agent(int stream, const char *bytes, size_t count);           /* at most 65,536; in a frame if it `is_kept` */
void tell_begun(void);
int is_named(const char *variable, char **among, size_t count);    /* one of these has its name */

/* run.c */
int run_kept(char **words);
int run_detached(char **words);

/* pod.c */
const char *end_of_pod(void);
void end_pod(const char *why);
int has_lease(void);
void extend_lease(unsigned until);

/* unpack.c: each returns 0, or the error, negated. */
int put_directory(const char *path);
int put_link(const char *path, const char *target);
int put_file(const char *path);         /* or its descriptor */
int remove_all(int directory, const char *name, int depth);

/* verbs */
int init(int count, char **words);
int run(int count, char **words);
int spool(int count, char **words);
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
int shell(int count, char **words);
int forward(int count, char **words);

#endif
