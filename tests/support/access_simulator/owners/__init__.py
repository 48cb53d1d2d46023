"""Histories in which people join and leave an organization, log in or stay away, and own repositories and triggers.

`ground_truth` knows who may still act, `forge` adds logins and organizations to the fake GitHub, and `world` checks
these invariants:

    owner-stays  only work whose owner has the role, or that an organization's repository started, gets a secret
    no-way-back  somebody who left the organization, and whose role has lapsed, starts no run that gets a secret
    legitimate   all other work gets its secret, also when it was waiting during a lapse
    warned       the list of stops has exactly what has stopped or will stop with a lapse, with the time
"""
